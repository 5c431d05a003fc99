package transfer

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// idleSwarm creates a swarm that fetches nothing: the test calls it.
func (n *testNode) idleSwarm(t *testing.T, d oci.Digest) *blobSwarm {
	t.Helper()
	s := newBlobSwarm(n.ctx, n.Engine, d)
	s.want(Want{Repository: testRepo, Digest: d})
	n.mu.Lock()
	n.active[d] = s
	n.mu.Unlock()
	t.Cleanup(func() {
		select {
		case <-s.ended:
		default:
			s.end(nil)
		}
		s.content.close()
	})
	return s
}

// A fetch that nobody waits for ends. A client that comes at that moment gets a new one, which the end of the old one does
// not touch.
func TestAClientThatComesWhileAFetchEndsIsServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.change = func(_ string, c *nodeConfig) { c.engine.Linger = 2 * time.Millisecond }
		n := f.nodes("a")[0]
		data, d, _ := randomBlob(6 * mib)
		f.up.put(data)
		f.up.stuck[d] = 3 * mib
		for i := range 300 {
			h, err := n.Get(Want{Digest: d})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			if err := h.Ready(ctx, 2*mib); err != nil {
				t.Fatalf("pull %d: Ready = %v; want the bytes that the upstream gives", i, err)
			}
			cancel()
			_ = h.Close()
			time.Sleep(rand.N(8 * time.Millisecond)) // the next client comes at any moment of the end
		}
	})
}

func TestABlobThatWasStoredMeanwhileIsUsedWhole(t *testing.T) {
	data, d, list := randomBlob(3*mib + 5)
	n := openNode(t, nil)
	s := n.idleSwarm(t, d)
	if err := n.store.Put(t.Context(), d, data, blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
	if err := s.useList(list, ""); err != nil || !s.isWhole() {
		t.Fatalf("useList = %v, whole: %v; want the whole blob", err, s.isWhole())
	}
	buf, err := s.current().readPiece(t.Context(), 1)
	if err != nil || string(*buf) != string(data[mib:2*mib]) {
		t.Errorf("readPiece = %v; want piece 1 of the whole blob", err)
	}
}

func TestReadersContinueWithANewPieceList(t *testing.T) {
	data, d, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	s := n.idleSwarm(t, d)
	if err := s.useList(list, ""); err != nil {
		t.Fatal(err)
	}
	old := s.current()
	s.addUser(+1)
	h := &Handle{swarm: s, want: Want{Digest: d}}
	defer func() { _ = h.Close() }()
	ready := make(chan error, 1)
	go func() { ready <- h.Ready(t.Context(), 0) }()
	if err := s.useList(listOf(d, data, "another issuer"), ""); err != nil {
		t.Fatal(err)
	}
	x := s.current()
	if err := x.content.writePiece(x.list, 0, data[:mib]); err != nil {
		t.Fatal(err)
	}
	x.noteStored(0, selfHandle, false)
	if err := <-ready; err != nil {
		t.Errorf("Ready of a reader of the old list = %v; want its first piece", err)
	}
	if err := old.content.writePiece(old.list, 1, data[mib:2*mib]); !errors.Is(err, errOtherList) {
		t.Errorf("writePiece of the old list = %v; want errOtherList", err)
	}
}

// slowLog blocks on its first line.
type slowLog struct {
	slog.Handler
	once            sync.Once
	logged, release chan struct{}
}

func (l *slowLog) Enabled(context.Context, slog.Level) bool { return true }
func (l *slowLog) WithAttrs([]slog.Attr) slog.Handler       { return l }
func (l *slowLog) WithGroup(string) slog.Handler            { return l }

func (l *slowLog) Handle(context.Context, slog.Record) error {
	l.once.Do(func() {
		close(l.logged)
		<-l.release
	})
	return nil
}

func TestNothingWaitsForTheDiskWithTheSwarmsLock(t *testing.T) {
	disk := blobstore.Default(t.TempDir())
	disk.MinFreeBytes = 1 << 60 // the store logs that while it opens a blob
	log := &slowLog{logged: make(chan struct{}), release: make(chan struct{})}
	store, err := blobstore.Open(disk, slog.New(log))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	n := openNode(t, nil)
	n.resources.store = store
	_, d, list := randomBlob(5 * mib)
	s := n.idleSwarm(t, d)
	done := make(chan error, 1)
	go func() { done <- s.useList(list, "") }()
	<-log.logged
	if !s.mu.TryLock() {
		t.Error("the swarm's lock is held while the disk makes space")
	} else {
		s.mu.Unlock()
	}
	close(log.release)
	if err := <-done; err != nil {
		t.Error(err)
	}
	s.end(nil)
	s.content.close()
}

func TestTheEndOfAFetchIsNotTheClientsOwn(t *testing.T) {
	_, d, list := randomBlob(3 * mib)
	s := openNode(t, nil).idleSwarm(t, d)
	if err := s.useList(list, ""); err != nil {
		t.Fatal(err)
	}
	s.end(context.Canceled)
	h := &Handle{swarm: s, want: Want{Digest: d}}
	for name, err := range map[string]error{"Ready": h.Ready(t.Context(), 0), "Done": h.Done(t.Context())} {
		if errors.Is(err, context.Canceled) || !errors.Is(err, oci.ErrUnavailable) {
			t.Errorf("%s of a fetch that the node has ended = %v; want unavailable, and nothing of a context", name, err)
		}
	}
}

func TestAnEndedSwarmOpensNoFile(t *testing.T) {
	_, d, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	s := n.idleSwarm(t, d)
	s.end(nil)
	if err := s.useList(list, ""); err == nil {
		t.Error("useList after the end = nil; want an error")
	}
	if p, err := n.store.FindPartial(d); err == nil {
		defer p.Close()
		if p.Bitmap().Count() > 0 {
			t.Error("an ended swarm has stored pieces")
		}
	}
}

func TestAFalseListIsDroppedOnTheOwnersWord(t *testing.T) {
	_, d, list := randomBlob(3 * mib)
	for _, owner := range []string{"sender", "successor"} {
		n := openNode(t, nil)
		s := n.idleSwarm(t, d)
		if err := s.useList(list, "sender"); err != nil {
			t.Fatal(err)
		}
		s.ownerCallsListFalse(owner)
		s.end(errEnded)
		if _, ok := errors.AsType[*tracker.FalseError](s.failure()); !ok {
			t.Errorf("owner %s: the swarm ended with %v; want a FalseError, after which clients start again", owner, s.failure())
		}
		if _, err := n.store.FindPartial(d); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("owner %s: FindPartial = %v; want the pieces of the false list dropped", owner, err)
		}
		if avoided := len(n.blocklist.about(d)) > 0; avoided != (owner == "sender") {
			t.Errorf("owner %s: the owner is avoided: %v; want that only for the list's sender", owner, avoided)
		}
	}
}

// registerStream records what a node is sent after it has registered.
type registerStream struct {
	transferpb.Transfer_RegisterServer
	heartbeats int
	inline     []byte
}

func (s *registerStream) Send(r *transferpb.RegisterReply) error {
	if r.GetIsInline() {
		s.inline = r.GetInline()
	} else {
		s.heartbeats++
	}
	return nil
}

func TestSmallBlobsCountAgainstTheLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data, d, _ := randomBlob(200 << 10)
		n := openNode(t, func(c *nodeConfig) { c.peers.Upload, c.peers.Download = 100<<10, 100<<10 })
		n.network.Upload.Spend(peers.MaxMessage) // what the limit lets through at once after a pause
		n.network.Download.Spend(peers.MaxMessage)
		s := n.idleSwarm(t, d)
		start := time.Now()
		if err := s.receiveInline(t.Context(), n.cfg.Self, data); err != nil || !s.isWhole() {
			t.Fatalf("receiveInline = %v; want the blob", err)
		}
		if took := time.Since(start); took < 2*time.Second {
			t.Errorf("200 KiB were received within %v at 100 KiB/s; want 2 s", took)
		}
		n.network.Upload.Spend(200 << 10)
		start = time.Now()
		stream := &registerStream{}
		r := &registration{e: n.Engine, swarm: s, stream: stream, out: newOutbox[*transferpb.RegisterReply]()}
		if err := r.sendInline(t.Context()); err != nil || len(stream.inline) != len(data) {
			t.Fatalf("sendInline = %v with %d bytes; want the blob", err, len(stream.inline))
		}
		if took := time.Since(start); took < 2*time.Second || stream.heartbeats == 0 {
			t.Errorf("200 KiB were sent within %v at 100 KiB/s, with %d heartbeats; want 2 s and some", took, stream.heartbeats)
		}
		if got := n.Stats(); got.SentBytes != int64(len(data)) || got.ReceivedBytes != int64(len(data)) {
			t.Errorf("counted %d bytes sent and %d received; want %d each", got.SentBytes, got.ReceivedBytes, len(data))
		}
	})
}

func TestPeekIgnoresABlobThatIsOnlyServed(t *testing.T) {
	_, d, list := randomBlob(3 * mib)
	n := openNode(t, nil)
	s := n.idleSwarm(t, d)
	s.role.passive = true
	if err := s.useList(list, ""); err != nil {
		t.Fatal(err)
	}
	want := Want{Repository: testRepo, Digest: d}
	if h := n.Peek(want); h != nil {
		t.Error("Peek joined a swarm that fetches nothing")
	}
	s.want(want)
	h := n.Peek(want)
	if h == nil {
		t.Fatal("Peek did not join a fetch")
	}
	_ = h.Close()
}

// A node that was asked for pieces that it no longer has is about to end its swarm when a client comes.
func TestAClientGetsABlobWhosePiecesAreGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		n := f.nodes("a")[0]
		data, d, _ := randomBlob(3 * mib)
		f.up.put(data)
		s, err := n.swarm(Want{Digest: d, serveOnly: true})
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if sent := f.up.sent.Load(); sent != 0 {
			t.Errorf("%d bytes were read from the upstream before a client came; want none", sent)
		}
		h, err := n.Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		s.addUser(-1)
		if err := h.Done(t.Context()); err != nil || h.swarm != s {
			t.Errorf("Done = %v, in the same swarm: %v; want the swarm to fetch the blob now", err, h.swarm == s)
		}
	})
}

func TestAConnectionInUseIsKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b")
		a, b := all[0], all[1]
		a.known.set(all[:1], a) // a does not know b, which registers with a
		b.known.set(all[:1], a, b)
		data, d, _ := randomBlob(4 * mib)
		f.up.put(data)
		f.up.stuck[d] = mib
		h, err := b.Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		if err := h.Ready(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		a.closeUnused()
		if !a.network.Connected("b") {
			t.Error("the connection to a node that has registered was closed")
		}
		_ = h.Close()
		b.stop()
		time.Sleep(time.Minute)
		a.closeUnused()
		if a.network.Connected("b") {
			t.Error("the connection to a node that has left is kept")
		}
	})
}

func TestANodeIsNotSentInACircle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		a, b, c := all[0], all[1], all[2]
		a.known.set([]*testNode{b}, all...) // a and b name each other
		b.known.set([]*testNode{a}, all...)
		_, d := f.ownedBy(c.known.View(), "a", 3*mib, "round")
		q := &transferpb.RegisterRequest{Node: encodeNode(c.cfg.Self), RingHash: c.known.View().Hash()}
		at := a
		for moves := range 4 {
			s, to, err := at.swarmFor(d, testRepo, q)
			if err != nil {
				t.Fatal(err)
			}
			if s != nil {
				s.addUser(-1)
				if moves > 2 {
					t.Errorf("c was served after %d moves; want 2 at most", moves)
				}
				return
			}
			q.Tried = append(q.Tried, at.cfg.Self.ID)
			at = map[string]*testNode{"a": a, "b": b}[to]
		}
		t.Error("c was sent in a circle")
	})
}
