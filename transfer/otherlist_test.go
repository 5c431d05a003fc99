package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/piece"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/tracker"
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

// Mallory leaves the true last piece on a node, while its request for a range waits for the size. The node then issues a list of its
// own for that range. Mallory adds a forged midstate to this list, and a matching first piece. So both pieces were checked once.
func TestPiecesOfTwoListsDoNotMakeABlobWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		owner, sizes, change := &pieceOwner{}, &slowSize{Documents: f.up, done: make(chan struct{})}, f.change
		f.hostile = map[string]transferpb.TransferServer{"mallory": owner}
		f.change = func(id string, c *nodeConfig) {
			change(id, c)
			c.parts.Documents = sizes
		}
		all := f.nodes("a", "mallory")
		a := all[0]
		data, d := f.ownedBy(a.known.View(), "mallory", 2*mib, "two lists")
		evil := bytes.Repeat([]byte("evil"), len(data)/4)
		conn, err := all[1].network.Conn("a")
		if err != nil {
			t.Fatal(err)
		}
		mallory := transferpb.NewTransferClient(conn)
		startFetch := func() context.CancelFunc {
			ctx, cancel := context.WithCancel(t.Context())
			stream, err := mallory.Register(ctx)
			if err == nil {
				err = stream.Send(&transferpb.RegisterRequest{
					Digest: d.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Lost: []string{"mallory"},
					Node: &transferpb.Node{Id: "mallory", Address: "mallory"},
				})
			}
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second) // the node gets the offered piece
			return cancel
		}
		leavePiece := func(data []byte, i int) {
			owner.offer(listOf(d, data, "mallory"), data, i)
			leave := startFetch()
			s := a.find(d)
			leave()
			<-s.closed
		}

		var ranges sync.WaitGroup
		ranges.Go(func() {
			_, _ = mallory.Range(t.Context(), &transferpb.RangeRequest{
				Digest: d.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Size: 2 * mib, Length: BlockUnit, Node: "mallory",
			})
		})
		synctest.Wait()
		leavePiece(data, 1)
		close(sizes.done)
		ranges.Wait()
		leavePiece(evil, 0)
		defer startFetch()()

		got, err := a.getPart(t.Context(), Want{Repository: testRepo, Digest: d, Size: 2 * mib}, 0, 1000)
		if !bytes.HasPrefix(data, got) || err == nil && len(got) != 1000 {
			t.Errorf("a part of the blob = %.8q…, %v; want the bytes of the blob, or an error", got, err)
		}
	})
}
