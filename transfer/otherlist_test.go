package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A listChange is a swarm that fetches nothing by itself. So a test decides at which moment a member changes the piece list.
type listChange struct {
	*blobSwarm
	data, evil     []byte // two pieces each
	honest, forged *piece.List
}

func newListChange(t *testing.T, f *testFarm) listChange {
	data, d, honest := randomBlob(2 * mib)
	f.up.put(data)
	evil := bytes.Repeat([]byte("evil"), len(data)/4)
	s := f.nodes("a")[0].idleSwarm(t, d)
	return listChange{s, data, evil, honest, listOf(d, evil, "mallory")}
}

// use passes a list of the member to the swarm, and returns the current exchange.
func (c listChange) use(t *testing.T, list *piece.List) *exchange {
	t.Helper()
	if err := c.useList(list, "mallory"); err != nil {
		t.Fatal(err)
	}
	return c.current()
}

// The old exchange is about to mark the swarm as whole. Ranges of a whole swarm wait for no digest.
func TestAListThatArrivesWithTheLastPieceIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newMalloryFarm(t))
		x := c.use(t, c.honest)
		for i := range 2 {
			if err := c.content.writePiece(x.list, i, c.data[i*mib:][:mib]); err != nil {
				t.Fatal(err)
			}
		}
		if c.use(t, c.forged) != x {
			t.Error("a forged list has replaced that of a complete blob")
		}
	})
}

func TestNoResponseIsCompletedByThePieceOfAnotherList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newMalloryFarm(t))
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		h := &Handle{swarm: c.blobSwarm, want: Want{Repository: testRepo, Digest: c.digest}}
		if err := h.openReader(); err != nil {
			t.Fatal(err)
		}
		defer h.closeReader()
		_, data := c.content.get()
		data.partial.GiveUp(1) // the member says that it has dropped the piece
		write := h.write
		h.write = func(ctx context.Context, w io.Writer, off, n int64) error {
			defer c.use(t, c.honest)
			return write(ctx, w, off, n)
		}
		var got bytes.Buffer
		if err := h.WriteRange(t.Context(), &got, 0, 2*mib); err == nil || got.Len() != mib {
			t.Errorf("WriteRange wrote %d bytes %.8q…, %v; want an error before the last piece", got.Len(), got.Bytes(), err)
		}
	})
}

func TestAPieceOfAnEarlierListProvesNothingInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.window = 2 * mib
		c := newListChange(t, f)
		earlier := c.use(t, c.honest)
		if err := c.content.writePiece(c.use(t, c.forged).list, 0, c.evil[:mib]); err != nil {
			t.Fatal(err)
		}
		if err := c.keepAlone(earlier, 1, c.data[mib:]); err != nil {
			t.Fatal(err)
		}
		if c.content.inMemory().Complete() {
			t.Error("the forged list counts as proven")
		}
	})
}

// The client's response began with a list without midstates. The next list says that no node has the piece any more.
func TestAListWithoutMidstatesChecksNoPieceOfTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newListChange(t, newMalloryFarm(t))
		earlier := c.use(t, listWithoutMidstates(t, c.forged))
		c.use(t, c.honest)
		if _, err := c.readAlone(t.Context(), earlier, Want{Repository: testRepo, Digest: c.digest}, io.Discard, 0, mib); !errors.Is(err, errOtherList) {
			t.Errorf("readAlone = %v; want errOtherList", err)
		}
	})
}

// slowSize answers the first question about a blob only when done is closed.
type slowSize struct {
	tracker.Documents
	asked atomic.Bool
	done  chan struct{}
}

// newSlowSize returns a slowSize that all later nodes of f use.
func newSlowSize(f *testFarm) *slowSize {
	sizes, change := &slowSize{Documents: f.up, done: make(chan struct{})}, f.change
	f.change = func(id string, c *nodeConfig) {
		change(id, c)
		c.parts.Documents = sizes
	}
	return sizes
}

func (s *slowSize) Document(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	if !s.asked.Swap(true) {
		select {
		case <-s.done:
		case <-ctx.Done():
			return tracker.Answer{}, ctx.Err()
		}
	}
	return s.Documents.Document(ctx, q)
}

// A pieceOwner leads a swarm in which it offers one of two pieces. It confirms the piece list of the registering node, if there is one.
type pieceOwner struct {
	transferpb.UnimplementedTransferServer
	mu      sync.Mutex
	list    *piece.List
	data    []byte
	offered int
}

func (o *pieceOwner) offer(list *piece.List, data []byte, i int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.list, o.data, o.offered = list, data, i
}

func (o *pieceOwner) Register(s transferpb.Transfer_RegisterServer) error {
	q, err := s.Recv()
	if err != nil {
		return err
	}
	o.mu.Lock()
	header := cmp.Or(q.GetList(), encodeHeader(o.list.Header()))
	reply := &transferpb.RegisterReply{List: header, MidstatesFrom: 1, Midstates: o.list.Midstates(1), Neighbours: []string{"mallory"}}
	o.mu.Unlock()
	return hostileServer{register: reply}.Register(s)
}

func (o *pieceOwner) Exchange(s transferpb.Transfer_ExchangeServer) error {
	first, err := s.Recv()
	if err != nil {
		return err
	}
	o.mu.Lock()
	haves := &transferpb.Haves{List: first.GetList(), Header: first.GetHeader(), Bitmap: []byte{1 << o.offered}}
	o.mu.Unlock()
	return hostileServer{haves: haves}.Exchange(s)
}

func (o *pieceOwner) Piece(context.Context, *transferpb.PieceRequest) (*transferpb.PieceReply, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: o.data[o.offered*mib:][:mib]}, nil
}

// A pieceFarm has the trusted node a, and mallory, which owns a blob of two pieces.
type pieceFarm struct {
	a          *testNode
	owner      *pieceOwner
	mallory    transferpb.TransferClient // calls a
	digest     oci.Digest
	data, evil []byte
}

func newPieceFarm(t *testing.T, f *testFarm) pieceFarm {
	owner := &pieceOwner{}
	f.hostile = map[string]transferpb.TransferServer{"mallory": owner}
	all := f.nodes("a", "mallory")
	data, d := f.ownedBy(all[0].known.View(), "mallory", 2*mib, "two lists")
	conn, err := all[1].network.Conn("a")
	if err != nil {
		t.Fatal(err)
	}
	return pieceFarm{all[0], owner, transferpb.NewTransferClient(conn), d, data, bytes.Repeat([]byte("evil"), len(data)/4)}
}

// startFetch makes node a fetch the blob for mallory, until the caller calls leave.
func (p pieceFarm) startFetch(t *testing.T) (leave func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := p.mallory.Register(ctx)
	if err == nil {
		err = stream.Send(&transferpb.RegisterRequest{
			Digest: p.digest.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Lost: []string{"mallory"},
			Node: &transferpb.Node{Id: "mallory", Address: "mallory"},
		})
	}
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second) // the node gets the offered piece
	return cancel
}

// leavePiece makes node a fetch piece i of data, and blocks until that fetch has ended.
func (p pieceFarm) leavePiece(t *testing.T, data []byte, i int) {
	t.Helper()
	p.owner.offer(listOf(p.digest, data, "mallory"), data, i)
	leave := p.startFetch(t)
	s := p.a.find(p.digest)
	leave()
	<-s.closed
}

// requestRange makes node a read one unit from off for mallory.
func (p pieceFarm) requestRange(ctx context.Context, off int64) {
	_, _ = p.mallory.Range(ctx, &transferpb.RangeRequest{
		Digest: p.digest.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Size: 2 * mib, Offset: off, Length: BlockUnit, Node: "mallory",
	})
}

// Mallory leaves the true last piece on a node, while its request for a range waits for the size. The node then issues a list of its
// own for that range. Mallory adds a forged midstate to this list, and a matching first piece. So both pieces were checked once.
func TestPiecesOfTwoListsDoNotMakeABlobWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		sizes := newSlowSize(f)
		p := newPieceFarm(t, f)

		var ranges sync.WaitGroup
		ranges.Go(func() { p.requestRange(t.Context(), 0) })
		synctest.Wait()
		p.leavePiece(t, p.data, 1)
		close(sizes.done)
		ranges.Wait()
		p.leavePiece(t, p.evil, 0)
		defer p.startFetch(t)()

		got, err := p.a.getPart(t.Context(), Want{Repository: testRepo, Digest: p.digest, Size: 2 * mib}, 0, 1000)
		if !bytes.HasPrefix(p.data, got) || err == nil && len(got) != 1000 {
			t.Errorf("a part of the blob = %.8q…, %v; want the bytes of the blob, or an error", got, err)
		}
	})
}

// A client's block has its second unit on disk, and waits for the first one. Meanwhile mallory lets one fetch fail, which ends the
// partial blob of that block. The next fetch opens the same file and writes a forged piece over the unit.
func TestALaterFetchForgesNoBlockThatIsBeingRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		p, answer := newPieceFarm(t, f), make(chan struct{})
		f.up.refuses = func(r Reader) error {
			if r.Node == "" {
				<-answer
			}
			return nil
		}
		p.requestRange(t.Context(), BlockUnit)

		var client sync.WaitGroup
		client.Go(func() {
			got, _, err := p.a.Block(t.Context(), Want{Repository: testRepo, Digest: p.digest}, 2*mib, 0, 2*BlockUnit)
			if err != nil || !bytes.Equal(got, p.data[:2*BlockUnit]) {
				t.Errorf("Block = …%q, %v; want the bytes of the blob", got[max(0, len(got)-8):], err)
			}
		})
		synctest.Wait()
		p.leavePiece(t, p.evil, 2) // mallory offers no piece yet
		p.owner.offer(listOf(p.digest, p.evil, "mallory"), p.evil, 0)
		defer p.startFetch(t)()
		close(answer)
		client.Wait()
	})
}

// The member sends the true blob in one message. The swarm then has a proven list, which must not vouch for the old pieces.
func TestAWholeBlobProvesNoPieceOfAnEarlierList(t *testing.T) {
	c := newListChange(t, newMalloryFarm(t))
	x := c.use(t, c.forged)
	if err := c.content.writePiece(x.list, 0, c.evil[:mib]); err != nil {
		t.Fatal(err)
	}
	_, old := c.content.get()
	x.mu.Lock() // as while the exchange processes a long message of the member
	var inline sync.WaitGroup
	inline.Go(func() { _ = c.useSmall(c.data) })
	for c.current() == x {
		runtime.Gosched()
	}
	if _, err := old.partial.Readable(t.Context(), 0); err == nil {
		t.Error("clients can read a forged piece while the swarm has a proven list")
	}
	x.mu.Unlock()
	inline.Wait()
}

// A slowClient calls wait before it takes its first bytes.
type slowClient struct {
	got  []byte
	wait func()
}

func (c *slowClient) Write(b []byte) (int, error) {
	if len(c.got) == 0 {
		c.wait()
	}
	c.got = append(c.got, b...)
	return len(b), nil
}

// A fetch fails while a client still copies a true piece from the file. Mallory's request for a range has waited for the size since
// before that fetch. If the node now gave the file another list, mallory could write a forged piece into it.
func TestALateRangeOfAMemberReplacesNoPieceThatAClientReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		sizes := newSlowSize(f)
		p := newPieceFarm(t, f)
		var ranges sync.WaitGroup
		ranges.Go(func() { p.requestRange(t.Context(), mib) })
		synctest.Wait()

		s, list := p.a.idleSwarm(t, p.digest), listOf(p.digest, p.data, "a")
		if err := errors.Join(s.useList(list, ""), s.content.writePiece(list, 0, p.data[:mib])); err != nil {
			t.Fatal(err)
		}
		leave := func() {}
		client := &slowClient{wait: func() {
			s.end(oci.ErrUnavailable)
			s.content.close()
			p.a.release(s)
			close(sizes.done)
			ranges.Wait()
			p.owner.offer(listOf(p.digest, p.evil, "mallory"), p.evil, 0)
			leave = p.startFetch(t)
		}}
		h := &Handle{swarm: s, want: Want{Repository: testRepo, Digest: p.digest}}
		defer h.closeReader()
		err := h.WriteRange(t.Context(), client, 0, mib)
		leave()
		if !bytes.HasPrefix(p.data, client.got) {
			t.Errorf("WriteRange = …%q, %v; want the bytes of the blob", client.got[len(client.got)-8:], err)
		}
	})
}

// A lateOwner answers the first registration when start is closed, and refuses all others.
type lateOwner struct {
	pieceOwner
	start chan struct{}
	asked atomic.Bool
}

func (o *lateOwner) Register(s transferpb.Transfer_RegisterServer) error {
	if o.asked.Swap(true) {
		return s.Send(&transferpb.RegisterReply{Error: peers.EncodeError(oci.ErrUnavailable)})
	}
	<-o.start
	return o.pieceOwner.Register(s)
}

// Node a gives up on mallory while it still handles mallory's reply, as on a busy host. It then registers with the trusted node b.
// If mallory's list replaced that of b now, the next midstate of b would vouch for the forged one before it.
func TestALateListOfAnAbandonedOwnerForgesNoRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pace = 10 * time.Second // of the upstream, for each piece
		f, owner := newTestFarm(t), &lateOwner{start: make(chan struct{})}
		var busy atomic.Bool
		f.change = func(node string, c *nodeConfig) {
			c.trusted = func(id string) bool {
				if node == "a" && id == "mallory" && busy.Swap(false) {
					time.Sleep(maxIdle + pace*3/2)
				}
				return id != "mallory"
			}
		}
		f.hostile = map[string]transferpb.TransferServer{"mallory": owner}
		a := f.nodes("a", "b", "mallory")[0]
		var data []byte
		var d oci.Digest
		for salt := ""; data == nil || a.known.View().OwnerWithout(d, "mallory") != "b"; salt += "x" {
			data, d = f.ownedBy(a.known.View(), "mallory", 4*mib, salt)
		}
		f.up.pace = pace / 4 // a read returns a quarter of a piece
		evil := bytes.Repeat([]byte("evil"), len(data)/4)
		forged := listWithoutMidstates(t, listOf(d, evil, "mallory"))
		if err := piece.NewHasher(forged).Piece(evil[:mib]); err != nil {
			t.Fatal(err)
		}
		owner.offer(forged, evil, 0)

		w := Want{Repository: testRepo, Digest: d, Size: int64(len(data))}
		h, err := a.Get(w)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		synctest.Wait()
		busy.Store(true)
		close(owner.start)
		time.Sleep(maxIdle + pace*5/2)
		if got, err := a.getPart(t.Context(), w, 0, 1000); err != nil || !bytes.Equal(got, data[:1000]) {
			t.Errorf("a part of the blob = %.8q…, %v; want the bytes of the blob", got, err)
		}
	})
}
