package transfer

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// noObserver ignores what an exchange finds out.
type noObserver struct{}

func (noObserver) blobComplete()                               {}
func (noObserver) receivedWrongPiece(*piece.List, int, string) {}

// openNode creates a node that does not run and closes it after the test.
func openNode(t *testing.T, change func(*nodeConfig)) *testNode {
	t.Helper()
	f := newTestFarm(t)
	f.change = func(_ string, c *nodeConfig) {
		if change != nil {
			change(c)
		}
	}
	n := f.open("self", t.TempDir())
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	n.mu.Lock()
	n.ctx = ctx
	n.mu.Unlock()
	t.Cleanup(func() {
		cancel()
		n.group.Wait()
		n.network.Close()
		_ = n.store.Close()
	})
	return n
}

// idleExchange creates the exchange of a blob on which nothing runs: the test calls it.
func (n *testNode) idleExchange(t *testing.T, list *piece.List, data blobData) *exchange {
	t.Helper()
	c := &content{r: n.resources, digest: list.Digest()}
	c.set(list, data)
	x := newExchange(n.ctx, c, list, data.pieces(list), noObserver{}, role{}, slog.New(slog.DiscardHandler))
	t.Cleanup(func() {
		x.close()
		c.close()
	})
	return x
}

// partialOf opens the partial blob of a list.
func (n *testNode) partialOf(t *testing.T, list *piece.List) blobData {
	t.Helper()
	p, err := n.store.OpenPartial(list)
	if err != nil {
		t.Fatal(err)
	}
	return blobData{partial: p}
}

// registerAll adds nodes as if they had registered.
func (x *exchange) registerAll(t *testing.T, ids ...string) (handles []swarm.Peer) {
	t.Helper()
	for _, id := range ids {
		q := &transferpb.RegisterRequest{Node: encodeNode(member.Member{ID: id, PeerAddr: "127.0.0.1:1"})}
		n, _, err := x.addRegistration(q, newOutbox[*transferpb.RegisterReply]())
		if err != nil {
			t.Fatal(err)
		}
		handles = append(handles, n.handle)
	}
	return handles
}

func requestOf(list *piece.List, node string, i int) *transferpb.PieceRequest {
	id := list.ID()
	return &transferpb.PieceRequest{Digest: list.Digest().String(), List: id[:], Piece: int32(i), Node: node}
}

func pushOf(list *piece.List, data []byte, i int) *bulk.Message {
	id := list.ID()
	off, n := list.Bounds(i)
	return &bulk.Message{
		Head: &transferpb.PushRequest{Digest: list.Digest().String(), List: id[:], Piece: int32(i), Node: "owner"},
		Data: mem.BufferSlice{mem.SliceBuffer(data[off : off+n])},
	}
}

func TestAnUploadEndsWithoutTheExchangesLock(t *testing.T) {
	data, _, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	x := n.idleExchange(t, list, blobData{small: data})
	x.registerAll(t, "a")
	reply, err := x.sendPiece(t.Context(), requestOf(list, "a", 0))
	if err != nil || reply.Data.Len() != mib {
		t.Fatalf("sendPiece = %d bytes, %v; want one piece", reply.Data.Len(), err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if got := x.uploads.Load(); got != 1 {
		t.Errorf("%d slots in use while a piece is sent; want 1", got)
	}
	reply.Free() // as gRPC's writer does
	x.returned.release(x.uploads)
	if got := x.uploads.Load(); got != 0 || inFlight(n) != 0 {
		t.Errorf("%d slots and %d bytes in use after a piece was sent; want none", got, inFlight(n))
	}
}

func TestARequestWithoutASlotTakesNoPieceFromTheSeeder(t *testing.T) {
	data, _, list := randomBlob(6 * mib)
	n := openNode(t, func(c *nodeConfig) { c.engine.UploadSlots = 2 })
	x := n.idleExchange(t, list, blobData{small: data})
	handles := x.registerAll(t, "a", "b")
	x.uploads.Force(handles[1])
	x.uploads.Force(handles[1])
	head := &transferpb.PieceReply{}
	if u := x.startUpload(requestOf(list, "a", 3), head); u != nil || head.GetStatus() != transferpb.PieceReply_STATUS_BUSY {
		t.Fatalf("startUpload without a free slot = %v, %v; want busy", u, head.GetStatus())
	}
	pushed := make(map[int]bool)
	for range list.Count() {
		for _, p := range x.register.Seeder().Next(n.now(), 1) {
			pushed[p.Piece] = true
			x.register.Seeder().Acked(p.Peer, p.Piece, n.now())
		}
	}
	if !pushed[3] || len(pushed) != list.Count() {
		t.Errorf("pieces %v were pushed; want all, and piece 3 too, which never left", pushed)
	}
}

func TestAPieceThatTheSeederRefusesTakesNoSlot(t *testing.T) {
	data, _, list := randomBlob(6 * mib)
	x := openNode(t, nil).idleExchange(t, list, blobData{small: data})
	x.registerAll(t, "a", "b")
	first, again := x.startUpload(requestOf(list, "a", 0), &transferpb.PieceReply{}), x.startUpload(requestOf(list, "b", 0), &transferpb.PieceReply{})
	if first == nil || again != nil || x.uploads.Load() != 1 {
		t.Errorf("startUpload = %v, then %v, with %d slots in use; want only the first, in one", first != nil, again != nil, x.uploads.Load())
	}
}

func TestAPieceThatArrivesWhileANeighbourJoinsIsAnnounced(t *testing.T) {
	data, _, list := randomBlob(4 * mib)
	n := openNode(t, nil)
	x := n.idleExchange(t, list, n.partialOf(t, list))
	told := x.firstHaves()
	x.store(t, data, 2)
	x.mu.Lock()
	neighbour, err := x.neighbours.add(member.Member{ID: "a", PeerAddr: "127.0.0.1:1"})
	x.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	out, err := x.join(neighbour, told, told) // a has nothing, like this node at first
	if err != nil {
		t.Fatal(err)
	}
	if news := out.take(); len(news) != 1 || !slices.Equal(news[0].GetPieces(), []uint32{2}) {
		t.Errorf("the neighbour was told %v after the first message; want piece 2", news)
	}
}

func TestANodeThatTakesOverPushesWhatOnlyItHas(t *testing.T) {
	data, _, list := randomBlob(4 * mib)
	n := openNode(t, nil)
	x := n.idleExchange(t, list, n.partialOf(t, list))
	x.store(t, data, 2)
	x.registerAll(t, "a") // before this node has finished to ask who has which pieces
	x.setRole(role{source: true})
	if pushes := x.register.Seeder().Next(n.now(), 4); len(pushes) != 1 || pushes[0].Piece != 2 {
		t.Errorf("pushes %v; want piece 2", pushes)
	}
}

// store adds a piece as if another node had sent it.
func (x *exchange) store(t *testing.T, data []byte, i int) {
	t.Helper()
	off, n := x.list.Bounds(i)
	from := &neighbour{node: member.Member{ID: "other"}, handle: selfHandle + 1}
	if err := x.savePiece(t.Context(), i, mem.BufferSlice{mem.SliceBuffer(data[off : off+n])}, from, true); err != nil {
		t.Fatal(err)
	}
}

func TestAPieceIsNotHashingWhileTheDiskWrites(t *testing.T) {
	data, _, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	x := n.idleExchange(t, list, n.partialOf(t, list))
	from := &neighbour{node: n.cfg.Self}
	x.content.files.Lock() // the disk is slow
	done := make(chan error, 1)
	go func() { done <- x.savePiece(t.Context(), 0, mem.BufferSlice{mem.SliceBuffer(data[:mib])}, from, false) }()
	for range cap(n.hashing) { // blocks for ever unless the piece frees its slot
		n.hashing <- struct{}{}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := x.savePiece(ctx, 1, mem.BufferSlice{mem.SliceBuffer(data[mib : 2*mib])}, from, false); !errors.Is(err, context.Canceled) {
		t.Errorf("savePiece for a caller that has left = %v; want context.Canceled", err)
	}
	for range cap(n.hashing) {
		<-n.hashing
	}
	x.content.files.Unlock()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestAPushWaitsForItsMidstate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data, _, whole := randomBlob(6 * mib)
		n := openNode(t, nil)
		list := listWithoutMidstates(t, whole)
		x := n.idleExchange(t, list, n.partialOf(t, list))
		answer := make(chan *transferpb.PushReply, 1)
		go func() { answer <- x.receivePush(t.Context(), pushOf(list, data, 3), 0, true) }()
		synctest.Wait()
		select {
		case reply := <-answer:
			t.Fatalf("a push before its midstate was answered %v at once; want it to wait", reply)
		default:
		}
		if err := x.addMidstates(1, whole.Midstates(1)); err != nil {
			t.Fatal(err)
		}
		if reply := <-answer; !reply.GetAccepted() || !x.fetcher.Has(3) {
			t.Errorf("a push whose midstate has arrived was answered %v; want it accepted", reply)
		}
	})
}

func TestPushedPiecesCountAgainstTheDownloadLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pieces = 12
		data, _, list := randomBlob(pieces * mib)
		n := openNode(t, func(c *nodeConfig) { c.peers.Download = mib })
		x := n.idleExchange(t, list, n.partialOf(t, list))
		start := time.Now()
		for i := range pieces {
			if reply := x.receivePush(t.Context(), pushOf(list, data, i), n.network.Download.Spend(mib), true); !reply.GetAccepted() {
				t.Fatalf("push of piece %d = %v; want it accepted", i, reply)
			}
		}
		// After a pause the limit lets one message through at once.
		if took, want := time.Since(start), (pieces-peers.MaxMessage>>20)*time.Second; took < want {
			t.Errorf("%d MiB were pushed within %v at 1 MiB/s; want at least %v", pieces, took, want)
		}
	})
}

// stalledConn stops reading after some bytes.
type stalledConn struct {
	net.Conn
	left int
	end  chan struct{}
}

func (c *stalledConn) Read(b []byte) (int, error) {
	if c.left <= 0 {
		<-c.end
		return 0, net.ErrClosed
	}
	n, err := c.Conn.Read(b[:min(len(b), c.left)])
	c.left -= n
	return n, err
}

func TestUploadsEndWithTheirConnection(t *testing.T) {
	data, d, list := randomBlob(12 * mib)
	n := openNode(t, func(c *nodeConfig) { c.engine.UploadSlots = 16 })
	s := newBlobSwarm(n.ctx, n.Engine, d)
	if err := s.useSmall(data); err != nil {
		t.Fatal(err)
	}
	n.mu.Lock()
	n.active[d] = s
	n.mu.Unlock()
	t.Cleanup(func() { s.end(nil) })
	x := s.current()
	x.mu.Lock()
	if _, err := x.neighbours.add(member.Member{ID: "a", PeerAddr: "127.0.0.1:1"}); err != nil {
		t.Fatal(err)
	}
	x.mu.Unlock()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(n.network.ServerOptions()...)
	n.RegisterService(server)
	served := make(chan error, 1)
	go func() { served <- server.Serve(peers.Listener(l)) }()
	t.Cleanup(func() {
		server.Stop()
		<-served
	})
	inUse := func() int {
		x.mu.Lock()
		defer x.mu.Unlock()
		x.returned.release(x.uploads)
		return x.uploads.Load()
	}
	for range 3 {
		var socket net.Conn
		end := make(chan struct{})
		conn, err := grpc.NewClient("passthrough:///"+l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				var err error
				socket, err = (&net.Dialer{}).DialContext(ctx, "tcp", address)
				return &stalledConn{Conn: socket, left: 256 << 10, end: end}, err
			}))
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		for i := range list.Count() {
			go func() {
				q := requestOf(list, "a", i)
				q.OnlySource = true
				_ = conn.Invoke(ctx, transferpb.Transfer_Piece_FullMethodName, q, &transferpb.PieceReply{})
			}()
		}
		eventually(t, "uploads in progress", func() bool { return inUse() >= 6 })
		_ = socket.(*net.TCPConn).SetLinger(0)
		_ = socket.Close()
		eventually(t, "all uploads ended", func() bool { return inUse() == 0 && inFlight(n) == 0 })
		close(end)
		cancel()
		_ = conn.Close()
	}
}

// inFlight returns the bytes of pieces that a node is sending.
func inFlight(n *testNode) int64 {
	all, _ := n.sending.load("")
	return all
}

// eventually waits until ok returns true.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for !ok() {
		select {
		case <-t.Context().Done():
			t.Fatalf("%s: not before the test's end", what)
		case <-time.After(5 * time.Millisecond):
		}
	}
}

// Each request takes a part of the memory budget that all blobs of the node share.
func TestANeighbourThatTakesBackItsPiecesTiesUpNoMemory(t *testing.T) {
	for name, takeBack := range map[string]func(*exchange, *neighbour, *outbox[*transferpb.Haves]){
		"it drops them": func(x *exchange, n *neighbour, _ *outbox[*transferpb.Haves]) {
			x.noteHaves(n, &transferpb.Haves{Dropped: []uint32{0, 1, 2}})
		},
		"it leaves": func(x *exchange, n *neighbour, out *outbox[*transferpb.Haves]) { x.leave(n, out) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, _, list := randomBlob(3 * mib)
				n := openNode(t, func(c *nodeConfig) {
					c.peers.Dial = func(ctx context.Context, _ string) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() }
				})
				x := n.idleExchange(t, list, n.partialOf(t, list))
				x.registerAll(t, "mallory")
				mallory, all := x.neighbours.find("mallory"), x.firstHaves()
				all.Bitmap = piece.FullBitmap(list.Count()).Bytes()
				for round := range 3 {
					out, err := x.join(mallory, all, x.firstHaves())
					if err != nil {
						t.Fatal(err)
					}
					x.step()
					synctest.Wait()
					if got := x.receiving.Load(); got != firstRequests*mib {
						t.Fatalf("round %d: requests for %d bytes are open; want %d", round, got, firstRequests*mib)
					}
					takeBack(x, mallory, out)
				}
			})
		})
	}
}
