package testfarm_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A lab is one host on which a test wires transfer engines to fake peers by hand, without gossip and TLS.
type lab struct {
	t    *testing.T
	host *simnet.Host
}

func newLab(t *testing.T) *lab {
	network := simnet.New()
	t.Cleanup(network.Close)
	return &lab{t, network.AddHost(netip.MustParseAddr("10.0.0.1"))}
}

// dialGRPC returns a gRPC client on a host.
func dialGRPC(from *simnet.Host, address string, how credentials.TransportCredentials) (*grpc.ClientConn, error) {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return from.DialContext(ctx, "tcp", address)
	}
	return grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(how))
}

// A fakeNode speaks the transfer protocol by hand. It serves the list and the data that the test gives it, right or wrong.
type fakeNode struct {
	transferpb.UnimplementedTransferServer

	id, address string
	host        *simnet.Host
	digest      oci.Digest
	list        *piece.List
	data        []byte        // what it gives as pieces
	delay       time.Duration // before each piece
	neighbours  []*fakeNode   // that it introduces, itself not among them
	push        []byte        // what it pushes as piece 0 to who registers
	pushed      chan *transferpb.PushReply
	asked       atomic.Int64 // for pieces
	registered  atomic.Int64
}

// listen starts the peer server of the node.
func (p *fakeNode) listen(lab *lab) *fakeNode {
	p.host, p.address = lab.host, lab.serveFake(p)
	return p
}

func (p *fakeNode) node() *transferpb.Node { return &transferpb.Node{Id: p.id, Address: p.address} }

func (p *fakeNode) header() *transferpb.ListHeader {
	h := p.list.Header()
	return &transferpb.ListHeader{
		Digest: h.Digest.String(), Size: h.Size, PieceSize: h.PieceSize, Issuer: h.Issuer, Nonce: h.Nonce[:],
	}
}

func (p *fakeNode) name() string { return p.id }

func (p *fakeNode) Register(stream transferpb.Transfer_RegisterServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}
	p.registered.Add(1)
	nodes := []string{p.id}
	for _, n := range p.neighbours {
		nodes = append(nodes, n.id)
	}
	for _, r := range []*transferpb.RegisterReply{
		{}, {List: p.header()}, {MidstatesFrom: 1, Midstates: p.list.Midstates(1)}, {Neighbours: nodes},
	} {
		if err := stream.Send(r); err != nil {
			return err
		}
	}
	if p.push != nil {
		p.pushTo(stream.Context(), q.GetNode().GetAddress())
	}
	for beat := time.NewTicker(200 * time.Millisecond); ; {
		select {
		case <-stream.Context().Done():
			beat.Stop()
			return nil
		case <-beat.C:
			if err := stream.Send(&transferpb.RegisterReply{}); err != nil {
				return err
			}
		}
	}
}

func (p *fakeNode) pushTo(ctx context.Context, address string) {
	conn, err := dialGRPC(p.host, address, insecure.NewCredentials())
	if err != nil {
		return
	}
	defer func() { _ = conn.Close() }()
	id := p.list.ID()
	r, err := transferpb.NewTransferClient(conn).Push(ctx, &transferpb.PushRequest{
		Digest: p.digest.String(), List: id[:], Piece: 0, Node: p.id, Data: p.push,
	})
	if err == nil {
		p.pushed <- r
	}
	close(p.pushed)
}

func (p *fakeNode) Exchange(stream transferpb.Transfer_ExchangeServer) error {
	for _, n := range p.neighbours { // otherwise the caller may have all pieces before it has connected to them
		for n.asked.Load() == 0 && stream.Context().Err() == nil {
			time.Sleep(time.Millisecond)
		}
	}
	id := p.list.ID()
	err := stream.Send(&transferpb.Haves{
		Digest: p.digest.String(), List: id[:], Bitmap: piece.FullBitmap(p.list.Count()).Bytes(), Node: p.node(), Header: p.header(),
	})
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (p *fakeNode) Piece(_ context.Context, q *transferpb.PieceRequest) (*transferpb.PieceReply, error) {
	p.asked.Add(1)
	time.Sleep(p.delay)
	off, n := p.list.Bounds(int(q.GetPiece()))
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: p.data[off : off+n]}, nil
}

// listOf issues a piece list for data under the digest d, which does not have to match.
func listOf(d oci.Digest, issuer string, data []byte) *piece.List {
	l := piece.Issue(d, int64(len(data)), piece.SizeFor(int64(len(data))), issuer)
	h := piece.NewHasher(l)
	for i := range l.Count() {
		off, n := l.Bounds(i)
		_ = h.Piece(data[off : off+n]) // the last one fails when the list is forged
	}
	return l
}

// A fixed is a directory whose members never change.
type fixed struct {
	view  *ring.View
	nodes map[string]member.Member
	self  string
}

func directoryOf(self string, nodes ...member.Member) *fixed {
	f := &fixed{nodes: make(map[string]member.Member), self: self}
	members := []member.Member{{ID: self, Egress: true}}
	for _, n := range nodes {
		f.nodes[n.ID] = n
		members = append(members, member.Member{ID: n.ID, Egress: true})
	}
	f.view = ring.NewBuilder(64).Update(members)
	return f
}

func (f *fixed) ObserveRingHash(string, uint64) {}

func (f *fixed) OtherRings() []string { return nil }

func (f *fixed) View() *ring.View { return f.view }

func (f *fixed) Lookup(id string) (member.Member, bool) {
	n, ok := f.nodes[id]
	return n, ok
}

func (f *fixed) Others() []member.Member {
	var out []member.Member
	for _, n := range f.nodes {
		out = append(out, n)
	}
	return out
}

func (f *fixed) Snapshot() []byte { return nil }
func (f *fixed) Merge([]byte)     {}

// A memoryUpstream is an upstream with blobs in memory. It counts the bytes that it sends.
type memoryUpstream struct {
	blobs map[oci.Digest][]byte
	sent  atomic.Int64
}

func (s *memoryUpstream) Blob(_ context.Context, _ transfer.Reader, d oci.Digest, off, n int64) (transfer.Body, error) {
	data, ok := s.blobs[d]
	if !ok {
		return transfer.Body{}, oci.ErrNotFound
	}
	rest := data[off:]
	if n >= 0 {
		rest = rest[:n]
	}
	s.sent.Add(int64(len(rest)))
	return transfer.Body{ReadCloser: io.NopCloser(bytes.NewReader(rest)), End: off + int64(len(rest)), Size: int64(len(data))}, nil
}

func (s *memoryUpstream) MeasureBlob(_ context.Context, _ transfer.Reader, d oci.Digest, _ int64) (int64, error) {
	return int64(len(s.blobs[d])), nil
}

// Document answers whether a repository has a blob.
func (s *memoryUpstream) Document(_ context.Context, q tracker.Question) (tracker.Answer, error) {
	d := q.Reference.Digest
	return tracker.Answer{Digest: d, Size: int64(len(s.blobs[d]))}, nil
}

// A realNode has the connections, the tracker, the transfer engine and the store of a node, without its servers for clients.
type realNode struct {
	*transfer.Engine
	tracker *tracker.Tracker
	store   *blobstore.Store
	self    member.Member
}

// A nodeConfig configures a realNode.
type nodeConfig struct {
	peers     peers.Config
	tracker   tracker.Config
	engine    transfer.Config
	parts     transfer.Parts
	documents tracker.Documents
}

// startNode starts a node that knows the given members.
func (lab *lab) startNode(id string, up *memoryUpstream, members ...member.Member) *realNode {
	lab.t.Helper()
	return lab.startNodeWith(id, up, func(*nodeConfig) {}, members...)
}

// startNodeWith is like startNode, with a changed configuration.
func (lab *lab) startNodeWith(id string, up *memoryUpstream, change func(*nodeConfig), members ...member.Member) *realNode {
	t := lab.t
	t.Helper()
	log := slog.New(slog.NewTextHandler(testWriter{t}, nil))
	listener, err := lab.host.Listen(t.Context(), "tcp", "127.0.0.1:0", nil)
	if err != nil {
		t.Fatal(err)
	}
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	documents := tracker.Documents(up)
	h, network := newRealNode(t, member.Member{ID: id, BootID: "boot", PeerAddr: listener.Addr().String()}, store, up, func(c *nodeConfig) {
		change(c)
		c.peers.Dial = peers.Dialer(lab.host)
		documents = c.documents
	}, members...)
	s := grpc.NewServer(append(network.ServerOptions(), grpc.WaitForHandlers(true))...)
	network.Register(s)
	h.tracker.Register(s, documents, h.Engine)
	h.RegisterService(s)
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	var group sync.WaitGroup
	group.Go(func() { _ = s.Serve(listener) })
	group.Go(func() { _ = h.Run(ctx) })
	group.Go(func() { _ = h.tracker.Run(ctx) })
	group.Go(func() { _ = store.Run(ctx) })
	t.Cleanup(func() {
		s.Stop()
		cancel()
		group.Wait()
		network.Close()
		_ = store.Close()
	})
	return h
}

// newRealNode creates a node without starting it.
func newRealNode(t *testing.T, self member.Member, store *blobstore.Store, up transferUpstream, change func(*nodeConfig), members ...member.Member) (*realNode, *peers.Network) {
	t.Helper()
	log := slog.New(slog.NewTextHandler(testWriter{t}, nil))
	known := directoryOf(self.ID, members...)
	c := nodeConfig{
		peers: peers.Default(), tracker: tracker.Default(), engine: transfer.Default(),
		parts: transfer.Parts{Store: store, Members: known, Upstream: up}, documents: up,
	}
	change(&c)
	c.peers.Self, c.tracker.Self, c.engine.Self = self, self, self
	network, err := peers.New(c.peers, peers.Options{}, log)
	if err != nil {
		t.Fatal(err)
	}
	search, err := tracker.New(c.tracker, tracker.Parts{Peers: network, Store: store, Members: known, Rings: known}, log)
	if err != nil {
		t.Fatal(err)
	}
	c.parts.Peers, c.parts.Tracker = network, search
	engine, err := transfer.New(c.engine, c.parts, log)
	if err != nil {
		t.Fatal(err)
	}
	return &realNode{engine, search, store, self}, network
}

// A transferUpstream is an upstream that also answers questions about documents.
type transferUpstream interface {
	transfer.Upstream
	tracker.Documents
}

type testWriter struct{ t *testing.T }

func (w testWriter) Write(b []byte) (int, error) {
	if w.t.Context().Err() == nil {
		w.t.Logf("%s", bytes.TrimSpace(b))
	}
	return len(b), nil
}

// get fetches a whole blob through the transfer engine.
func (h *realNode) get(ctx context.Context, d oci.Digest) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	for { // the engine takes no one before it runs
		handle, err := h.Get(transfer.Want{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, Digest: d})
		if errors.Is(err, transfer.ErrStopped) && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
			continue
		}
		if err != nil {
			return nil, err
		}
		defer func() { _ = handle.Close() }()
		size, err := handle.Size(ctx)
		if err != nil {
			return nil, err
		}
		var out bytes.Buffer
		err = handle.WriteRange(ctx, &out, 0, size)
		return out.Bytes(), err
	}
}

// awaitStored waits until the store has the whole blob. A client gets its last byte before that. It fails the test after 3 minutes.
func (h *realNode) awaitStored(t *testing.T, d oci.Digest) {
	t.Helper()
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(time.Millisecond) {
		if _, err := h.store.Stat(d); err == nil {
			return
		} else if time.Now().After(deadline) {
			t.Fatalf("the blob is not in the store: %v", err)
		}
	}
}

// dataOwnedBy returns data whose digest belongs to owner in a ring of owner, other and more.
func dataOwnedBy(t *testing.T, owner, other string, n int, more ...member.Member) ([]byte, oci.Digest) {
	t.Helper()
	view := directoryOf(other, append(more, member.Member{ID: owner})...).view
	for seed := range uint64(1000) {
		data := randomBytes(700+seed, n)
		if d := oci.FromBytes(oci.SHA256, data); view.Owner(d) == owner {
			return data, d
		}
	}
	t.Fatalf("%s owns nothing", owner)
	return nil, oci.Digest{}
}

func TestAnOwnersForgedListIsCondemnedAndTheBlobFetchedAnew(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 5*mib + 99
		data, d := dataOwnedBy(t, "liar", "honest", size)
		forged := randomBytes(701, size)
		liar := (&fakeNode{id: "liar", digest: d, list: listOf(d, "liar", forged), data: forged}).listen(lab)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		node := lab.startNode("honest", up, member.Member{ID: "liar", BootID: "boot", PeerAddr: liar.address})
		got, err := node.get(t.Context(), d)
		if err != nil && len(got) == size {
			t.Errorf("a client got %d bytes, all that the blob has, and then %v", len(got), err)
		}
		if err != nil || !bytes.Equal(got, data) {
			// The pieces that the client was given before the chain broke cannot be taken back: it is cut off, and the next
			// one gets the blob.
			if bytes.Equal(got, forged) {
				t.Fatal("a client got the whole forged blob")
			}
			if got, err = node.get(t.Context(), d); err != nil || !bytes.Equal(got, data) {
				t.Fatalf("after a forged list: %d bytes, %v; want the blob from another issuer", len(got), err)
			}
		}
		s := node.Stats()
		if liar.asked.Load() == 0 || s.FalseLists != 1 {
			t.Errorf("the liar was asked for %d pieces and %d lists were found false; want some and 1", liar.asked.Load(), s.FalseLists)
		}
		if up.sent.Load() != size {
			t.Errorf("the upstream sent %d bytes; want the blob once", up.sent.Load())
		}
		registered := liar.registered.Load()
		node.awaitStored(t, d)
		if _, err := node.get(t.Context(), d); err != nil {
			t.Error(err)
		}
		if liar.registered.Load() != registered {
			t.Error("the liar was asked again for the blob that it lied about")
		}
	})
}

func TestALyingPeersPiecesAreTakenFromOthers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 12 * mib
		data, d := dataOwnedBy(t, "owner", "honest", size, member.Member{ID: "liar"})
		wrong := bytes.Clone(data)
		for i := 7; i < size; i += mib {
			wrong[i] ^= 0xff
		}
		list := listOf(d, "owner", data)
		liar := (&fakeNode{id: "liar", digest: d, list: list, data: wrong}).listen(lab)
		owner := (&fakeNode{id: "owner", digest: d, list: list, data: data, delay: 20 * time.Millisecond, neighbours: []*fakeNode{liar}}).listen(lab)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		node := lab.startNode("honest", up,
			member.Member{ID: "owner", BootID: "boot", PeerAddr: owner.address}, member.Member{ID: "liar", BootID: "boot", PeerAddr: liar.address})
		got, err := node.get(t.Context(), d)
		if err != nil || !bytes.Equal(got, data) {
			t.Fatalf("get with a lying peer = %d bytes, %v; want the blob", len(got), err)
		}
		s := node.Stats()
		if liar.asked.Load() == 0 || s.Mismatches == 0 || s.Mismatches > liar.asked.Load() {
			t.Errorf("the liar was asked for %d pieces and %d did not match; want some, and no more than it gave", liar.asked.Load(), s.Mismatches)
		}
		if most := int64(transfer.Default().Outstanding); liar.asked.Load() > most {
			t.Errorf("the liar was asked for %d pieces; want it avoided after the first, when %d were on their way", liar.asked.Load(), most)
		}
		if s.FalseLists != 0 || up.sent.Load() != 0 {
			t.Errorf("%d lists were found false and the upstream sent %d bytes; want the owner believed", s.FalseLists, up.sent.Load())
		}
	})
}

func TestAWrongPieceThatIsPushedIsRefused(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		const size = 6 * mib
		data, d := dataOwnedBy(t, "owner", "honest", size)
		wrong := bytes.Clone(data[:mib])
		wrong[3] ^= 1
		owner := (&fakeNode{
			id: "owner", digest: d, list: listOf(d, "owner", data), data: data, delay: 300 * time.Millisecond,
			push: wrong, pushed: make(chan *transferpb.PushReply, 1),
		}).listen(lab)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		node := lab.startNode("honest", up, member.Member{ID: "owner", BootID: "boot", PeerAddr: owner.address})
		got, err := node.get(t.Context(), d)
		if err != nil || !bytes.Equal(got, data) {
			t.Fatalf("get = %d bytes, %v; want the blob", len(got), err)
		}
		// The node leaves an owner that lies, which may end the push before it is answered.
		if r := <-owner.pushed; r.GetAccepted() {
			t.Errorf("Push of a wrong piece = %v; want it refused", r)
		}
		if s := node.Stats(); s.Mismatches > 1 { // none, if the piece was on its way already
			t.Errorf("%d pieces did not match; want no more than the one that was pushed", s.Mismatches)
		}
	})
}

func TestAListOfAnotherBlobOrOfNoSenseIsNoReasonToFail(t *testing.T) {
	t.Parallel()
	const size = 3 * mib
	for name, bend := range map[string]func(*fakeNode, []byte){
		"of another blob": func(p *fakeNode, data []byte) {
			other := randomBytes(702, len(data))
			p.list = listOf(oci.FromBytes(oci.SHA256, other), "liar", other)
		},
		"of another size": func(p *fakeNode, data []byte) {
			p.list = listOf(p.digest, "liar", append(bytes.Clone(data), make([]byte, mib)...))
			p.data = append(bytes.Clone(data), make([]byte, mib)...)
		},
		"of fewer pieces": func(p *fakeNode, data []byte) {
			p.list, p.data = listOf(p.digest, "liar", data[:2*mib]), data[:2*mib]
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				lab := newLab(t)
				data, d := dataOwnedBy(t, "liar", "honest", size)
				liar := &fakeNode{id: "liar", digest: d, data: data}
				bend(liar, data)
				liar.listen(lab)
				up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
				node := lab.startNode("honest", up, member.Member{ID: "liar", BootID: "boot", PeerAddr: liar.address})
				got, err := node.get(t.Context(), d)
				if err == nil && !bytes.Equal(got, data) {
					t.Fatalf("get = a complete answer of %d wrong bytes", len(got))
				}
				if err != nil {
					if got, err = node.get(t.Context(), d); err != nil || !bytes.Equal(got, data) {
						t.Errorf("get after a list %s = %d bytes, %v; want the blob from the upstream", name, len(got), err)
					}
				}
			})
		})
	}
}

func TestGarbageOnThePeerPortEndsTheConnectionAndNothingElse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{}}
		node := lab.startNode("honest", up)
		for name, text := range map[string][]byte{
			"noise":         randomBytes(703, 64<<10),
			"HTTP/1.1":      []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
			"zeros":         make([]byte, 100<<10),
			"preface, junk": append([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), randomBytes(704, 64<<10)...),
			"huge frame":    append([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1),
		} {
			conn, err := lab.host.DialContext(t.Context(), "tcp", node.self.PeerAddr)
			if err != nil {
				t.Fatal(err)
			}
			_, _ = conn.Write(text) // may be refused half-way
			_ = conn.SetReadDeadline(time.Now().Add(3 * time.Minute))
			if _, err := io.Copy(io.Discard, conn); errors.Is(err, context.DeadlineExceeded) || isTimeout(err) {
				t.Errorf("%s: the connection is still open after 3 minutes", name)
			}
			_ = conn.Close()
		}
		conn, err := dialGRPC(lab.host, node.self.PeerAddr, insecure.NewCredentials())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = conn.Close() }()
		if r, err := peerspb.NewPeersClient(conn).Ping(t.Context(), &peerspb.PingRequest{}); err != nil || r.GetNode() != "honest" {
			t.Errorf("Ping after garbage = %v, %v; want the node's answer", r, err)
		}
		if err := conn.Invoke(t.Context(), "/pullonce.transfer.Transfer/FromTheFuture", &peerspb.PingRequest{}, &peerspb.PingReply{}); err == nil {
			t.Error("a call that this version does not know succeeded")
		}
		badCalls(t, conn)
	})
}

func isTimeout(err error) bool {
	var timeout net.Error
	return errors.As(err, &timeout) && timeout.Timeout()
}

// badCalls sends calls with invalid fields. None of them may stop the node or return data.
func badCalls(t *testing.T, conn *grpc.ClientConn) {
	t.Helper()
	client, search := transferpb.NewTransferClient(conn), trackerpb.NewTrackerClient(conn)
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	for _, text := range []string{"", "sha256:12", "../../etc/passwd", "sha256:" + fmt.Sprintf("%064d", 0)} {
		if r, err := client.Piece(ctx, &transferpb.PieceRequest{Digest: text, Piece: -1, List: []byte("x")}); err == nil && len(r.GetData()) > 0 {
			t.Errorf("Piece of %q gave %d bytes", text, len(r.GetData()))
		}
		if r, err := client.Push(ctx, &transferpb.PushRequest{Digest: text, Piece: 1 << 30, Data: []byte("x")}); err == nil && r.GetAccepted() {
			t.Errorf("Push of %q was accepted", text)
		}
		if r, err := search.Locate(ctx, &trackerpb.LocateRequest{Digest: text, Claim: true}); err == nil && (r.GetWhole() || len(r.GetHave()) > 0) {
			t.Errorf("Locate of %q = %v; want nothing", text, r)
		}
		_, _ = search.Document(ctx, &trackerpb.DocumentRequest{Kind: 99, Reference: text})
		_, _ = search.Announce(ctx, &trackerpb.AnnounceRequest{Node: text, Digests: []string{text}})
		stream, err := client.Register(ctx)
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.Send(&transferpb.RegisterRequest{Digest: text, Have: []byte("x"), Size: -1})
		_ = stream.CloseSend()
		for err == nil {
			_, err = stream.Recv()
		}
	}
	if _, err := peerspb.NewPeersClient(conn).Ping(ctx, &peerspb.PingRequest{}); err != nil {
		t.Errorf("Ping after bad calls: %v", err)
	}
}
