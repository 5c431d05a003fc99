package transfer

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
)

// Tests with peers that lack rights, hang, or send what is wrong.

var secretRepo = oci.Repository{Upstream: oci.DockerHub, Path: "team/secret"}

// pullTokens gives a node's clients the token of the repositories in it. For others it has none.
type pullTokens map[oci.Repository]string

func (p pullTokens) PullToken(_ context.Context, repo oci.Repository) (string, error) {
	if token, ok := p[repo]; ok {
		return token, nil
	}
	return "", errors.New("no token service")
}

// newSecretFarm returns a farm whose upstream gives secretRepo to clients of node b, and to others with the token "good".
func newSecretFarm(t *testing.T, credentials map[string]pullTokens) *testFarm {
	f := newTestFarm(t)
	f.change = func(id string, c *nodeConfig) {
		if tokens := credentials[id]; tokens != nil {
			c.parts.Credentials = tokens
		}
	}
	f.up.refuses = func(r Reader) error {
		if r.Repository == secretRepo && r.Node != "" && r.Token != "good" {
			return oci.ErrUnauthorized
		}
		return nil
	}
	return f
}

func TestAnOwnerReadsPrivateContentOnlyWithTheTokenOfWhoAsks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSecretFarm(t, map[string]pullTokens{"a": {secretRepo: ""}, "b": {secretRepo: "good"}, "mallory": {secretRepo: ""}})
		all := f.nodes("a", "b", "mallory")
		data, d := f.ownedBy(all[0].known.View(), "a", 3*mib, "secret")
		want := Want{Repository: secretRepo, Digest: d}
		if got, err := all[2].getWant(t.Context(), want); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("mallory got %d bytes, %v, through an owner that may read them; want ErrUnauthorized", len(got), err)
		}
		if _, _, err := all[2].Block(t.Context(), want, int64(len(data)), mib, mib); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("mallory got a block, %v, through an owner that may read it; want ErrUnauthorized", err)
		}
		if sent := f.up.sent.Load(); sent != 0 {
			t.Errorf("the upstream sent %d bytes for mallory; want none", sent)
		}
		if got, err := all[1].getWant(t.Context(), want); err != nil || !bytes.Equal(got, data) {
			t.Errorf("b got %d bytes, %v, with its token; want the blob", len(got), err)
		}
	})
}

func TestAMemberThatAsksWithoutRightsKeepsNobodyFromABlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSecretFarm(t, map[string]pullTokens{"a": {secretRepo: ""}, "b": {secretRepo: "good"}, "mallory": {secretRepo: "bad"}})
		f.up.delay = 10 * time.Millisecond
		all := f.nodes("a", "b", "mallory")
		data, d := f.ownedBy(all[0].known.View(), "a", 3*mib, "secret")
		want := Want{Repository: secretRepo, Digest: d}
		ctx, cancel := context.WithCancel(t.Context())
		var group sync.WaitGroup
		group.Go(func() {
			for ctx.Err() == nil {
				_, _ = all[2].getWant(ctx, want)
			}
		})
		time.Sleep(5 * time.Millisecond)
		if got, err := all[1].getWant(t.Context(), want); err != nil || !bytes.Equal(got, data) {
			t.Errorf("b got %d bytes, %v, while mallory asks for the same; want the blob", len(got), err)
		}
		cancel()
		group.Wait()
	})
}

func TestWithoutATokenServiceTheClientsNodeReadsTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSecretFarm(t, map[string]pullTokens{"a": {}, "b": {}, "c": {}})
		f.up.pace = 5 * time.Millisecond
		all := f.nodes("a", "b", "c")
		data, d := f.ownedBy(all[0].known.View(), "a", 6*mib, "secret")
		want := Want{Repository: secretRepo, Digest: d}
		var group sync.WaitGroup
		for _, n := range all[1:] {
			group.Go(func() {
				if got, err := n.getWant(t.Context(), want); err != nil || !bytes.Equal(got, data) {
					t.Errorf("%s got %d bytes, %v; want the blob", n.cfg.Self.ID, len(got), err)
				}
			})
		}
		group.Wait()
		if got := all[0].Stats().UpstreamBytes; got != 0 {
			t.Errorf("the owner read %d bytes without a token; want none", got)
		}
		if sent := f.up.sent.Load(); sent != int64(len(data)) {
			t.Errorf("the upstream sent %d bytes of %d to two nodes; want each once", sent, len(data))
		}
		_, other := f.ownedBy(all[0].known.View(), "a", 8*mib, "range")
		if _, from, err := all[1].Block(t.Context(), Want{Repository: secretRepo, Digest: other}, 8*mib, 2*mib, mib); err != nil || from != FromUpstream {
			t.Errorf("Block = from %v, %v; want it from the upstream", from, err)
		}
	})
}

func TestATokenThatHasExpiredIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tokens := pullTokens{secretRepo: "old"}
		f := newSecretFarm(t, map[string]pullTokens{"a": {secretRepo: ""}, "b": tokens})
		refuses := f.up.refuses
		f.up.refuses = func(r Reader) error {
			err := refuses(r)
			if err != nil {
				tokens[secretRepo] = "good" // b's token service gives another one from now on
			}
			return err
		}
		all := f.nodes("a", "b")
		data, d := f.ownedBy(all[0].known.View(), "a", 3*mib, "secret")
		if got, err := all[1].getWant(t.Context(), Want{Repository: secretRepo, Digest: d}); err != nil || !bytes.Equal(got, data) {
			t.Errorf("b got %d bytes, %v; want the blob with a new token", len(got), err)
		}
	})
}

// mallory's list names another issuer. It is mallory who is avoided, and not the other node.
func TestAFalseListIsBlamedOnItsSender(t *testing.T) {
	n := openNode(t, nil)
	_, d, _ := randomBlob(3 * mib)
	forged := listOf(oci.FromBytes(oci.SHA256, make([]byte, 3*mib)), make([]byte, 3*mib), "honest")
	list, err := piece.FromHeader(piece.Header{Digest: d, Size: 3 * mib, PieceSize: mib, Issuer: "honest"})
	if err == nil {
		err = list.Extend(1, forged.Midstates(1))
	}
	if err != nil {
		t.Fatal(err)
	}
	s := n.idleSwarm(t, d)
	if err := s.useList(list, "mallory"); err != nil {
		t.Fatal(err)
	}
	x := s.current()
	nodes := map[string]*neighbour{}
	x.registerAll(t, "honest", "mallory", "other")
	for _, id := range []string{"honest", "mallory", "other"} {
		nodes[id] = x.neighbours.find(id)
	}
	x.mu.Lock()
	x.blameForPiece(nodes["honest"], 2) // they have the right last piece, which does not match the list
	x.blameForPiece(nodes["other"], 2)
	x.mu.Unlock()
	if err := s.failure(); err != nil {
		t.Errorf("the swarm has failed with %v; want it to go on until the sender of the list has no last piece either", err)
	}
	x.mu.Lock()
	x.blameForPiece(nodes["mallory"], 2)
	x.mu.Unlock()
	if err := s.failure(); err == nil {
		t.Error("the swarm goes on with a false list")
	}
	if got := n.blocklist.about(d); len(got) != 1 || got[0] != "mallory" {
		t.Errorf("%q are avoided; want mallory alone", got)
	}
}

func TestANodeThatReadsNothingLeavesUploadSlotsToOthers(t *testing.T) {
	n := openNode(t, nil)
	data, _, list := randomBlob(40 * mib)
	x := n.idleExchange(t, list, blobData{small: data})
	x.registerAll(t, "mallory", "other")
	taken := 0
	for i := range list.Count() {
		q := requestOf(list, "mallory", i)
		q.Urgent, q.OnlySource = true, true
		if x.startUpload(q, &transferpb.PieceReply{}) != nil {
			taken++
		}
	}
	if taken == 0 || taken >= n.cfg.UploadSlots {
		t.Errorf("a node that reads nothing has %d upload slots of %d; want some left", taken, n.cfg.UploadSlots)
	}
	if x.startUpload(requestOf(list, "other", 39), &transferpb.PieceReply{}) == nil {
		t.Error("another node gets no piece")
	}
}

// mallory answers, has the whole blob as it says, and never lets anybody have a piece.
func TestAnOwnerThatSendsNothingIsLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.change = func(id string, c *nodeConfig) {
			if id == "mallory" {
				c.engine.UploadSlots = 1
			}
		}
		all := f.nodes("mallory", "b", "c")
		mallory, b := all[0], all[1]
		data, d := f.ownedBy(b.known.View(), "mallory", 5*mib, "nothing")
		mallory.keep(t, data)
		s, err := mallory.swarm(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		defer s.addUser(-1)
		if err := s.await(t.Context(), s.listed); err != nil {
			t.Fatal(err)
		}
		x := s.current()
		x.mu.Lock()
		x.sending.add("nobody", 1<<40) // so it neither pushes a piece nor answers a request
		x.mu.Unlock()
		began := time.Now()
		h, err := b.Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		if err := h.Done(t.Context()); err != nil {
			t.Errorf("Done = %v; want the blob without its owner's help", err)
		}
		if took := time.Since(began); took > 4*maxIdle { // each node finds out for itself
			t.Errorf("it took %v; want an owner that sends nothing to be left after %v", took, maxIdle)
		}
	})
}

func TestRequestsForUnknownUpstreamsAreRefused(t *testing.T) {
	f := newTestFarm(t)
	f.change = func(_ string, c *nodeConfig) {
		c.parts.Connections = func(r oci.Repository) int {
			if r.Upstream != oci.DockerHub {
				return -1
			}
			return 1
		}
	}
	all := f.nodes("a", "mallory")
	conn, err := all[1].network.Conn("a")
	if err != nil {
		t.Fatal(err)
	}
	_, d, _ := randomBlob(1000)
	for _, repo := range []oci.Repository{
		{Upstream: "internal.example", Path: "library/app"},
		{Upstream: oci.DockerHub, Path: "../../admin"},
		{Upstream: oci.DockerHub, Path: "library/app?x=y"},
		{Upstream: oci.DockerHub, Path: strings.Repeat("a", 300)},
		{},
	} {
		stream, err := transferpb.NewTransferClient(conn).Register(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.Send(&transferpb.RegisterRequest{
			Digest: d.String(), Upstream: repo.Upstream, Repository: repo.Path, Node: encodeNode(all[1].cfg.Self),
		})
		if _, err := stream.Recv(); status.Code(err) != codes.InvalidArgument {
			t.Errorf("Register for %v = %v; want InvalidArgument", repo, err)
		}
		reply, err := transferpb.NewTransferClient(conn).Range(t.Context(), &transferpb.RangeRequest{
			Digest: d.String(), Upstream: repo.Upstream, Repository: repo.Path, Size: 1000, Length: 1000, Node: "mallory",
		})
		if err != nil || reply.GetStatus() != transferpb.PieceReply_STATUS_ABSENT {
			t.Errorf("Range for %v = %v, %v; want absent", repo, reply, err)
		}
	}
	if all[0].find(d) != nil {
		t.Error("an invalid request has started a swarm")
	}
}

// An owner's reply may name any node and any address. Only members are called.
func TestNeighboursThatAreNoMembersAreNotCalled(t *testing.T) {
	data, _, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	x := n.idleExchange(t, list, blobData{small: data})
	x.connect([]string{"nobody", "", "self"})
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.neighbours.byHandle) != 0 {
		t.Errorf("%d nodes are called that are no members; want none", len(x.neighbours.byHandle))
	}
}

// Mallory registers for a blob of another repository, and says that a hosted one has it. Without a quorum, nodes use such links.
func TestAMemberLinksNoBlobToAHostedRepository(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newHostingFarm(t)
		all := f.nodes("a", "c", "mallory")
		time.Sleep(time.Minute)
		for _, size := range []int{1000, 3 * mib} {
			secret, d := f.ownedBy(all[0].known.View(), "a", size, "secret")
			all[1].keep(t, secret)
			time.Sleep(time.Second)
			conn, err := all[2].network.Conn("a")
			if err != nil {
				t.Fatal(err)
			}
			stream, err := transferpb.NewTransferClient(conn).Register(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			_ = stream.Send(&transferpb.RegisterRequest{
				Digest: d.String(), Upstream: hostedRepo.Upstream, Repository: hostedRepo.Path,
				Node: &transferpb.Node{Id: "mallory", Address: "mallory"}, Lost: []string{"c"},
			})
			time.Sleep(5 * time.Second)
			_ = stream.CloseSend()
			if _, err := all[0].store.Stat(d); err != nil {
				t.Errorf("a has not fetched the blob: %v", err)
			}
			if all[0].store.Linked(hostedRepo, d) {
				t.Errorf("a links a secret blob of %d bytes to %s, because mallory has named that repository", size, hostedRepo)
			}
		}
	})
}

// Mallory's list is right, so the node keeps it with the blob.
func TestASmallBlobInAMembersTinyPiecesIsPassedOnWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b")
		data, d := f.ownedBy(all[0].known.View(), "a", 2*piece.MinSize, "tiny")
		list := piece.Issue(d, 2*piece.MinSize, piece.MinSize, "mallory")
		if err := piece.NewHasher(list).Piece(data[:piece.MinSize]); err != nil {
			t.Fatal(err)
		}
		leavePieces(t, all[0].store, list, data, 0, 1)
		all[0].mustGet(t, d, data)
		all[1].mustGet(t, d, data)
		if liars := all[1].blocklist.about(d); len(liars) > 0 {
			t.Errorf("b avoids %v; want nobody", liars)
		}
	})
}
