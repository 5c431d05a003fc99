package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// readState is the state of an upstream read that other goroutines need to see.
type readState struct {
	gaps  chan struct{} // has a value when pieces that other nodes were to send may have to be read
	speed speedometer

	mu     sync.Mutex
	cancel context.CancelCauseFunc // of the upstreamReader; nil when none runs
	slot   *queueSlot              // held while the upstream is read; nil otherwise
}

// change lets f modify the state while no other goroutine uses it.
func (s *readState) change(f func(*readState)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(s)
}

// isActive reports whether this node reads the blob from the upstream, or is queued to do so.
func (s *readState) isActive() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cancel != nil
}

// stop ends the read with an error, and reports whether there was one.
func (s *readState) stop(why error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cancel == nil {
		return false
	}
	s.cancel(why)
	return true
}

// An upstreamReader reads the pieces of a blob that no other node has from the upstream, in order, and issues the
// blob's piece list if there is none.
type upstreamReader struct {
	*resources
	s     *blobSwarm
	state *readState
	queue *readQueue

	sizeFromManifest bool        // the piece list has the size of a manifest, because the upstream announces none
	measured         atomic.Bool // the digest has proven the size of the piece list
}

func newUpstreamReader(s *blobSwarm) *upstreamReader {
	return &upstreamReader{resources: s.manager.resources, s: s, state: &s.reading, queue: s.manager.queue}
}

// errNobody says that no member has a hosted blob, which has no upstream.
var errNobody = oci.FarmError("no reachable node has the blob")

// run reads every piece that no live node has, until the blob is whole here. It returns errNobody when a hosted blob
// has a gap.
func (u *upstreamReader) run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	u.state.change(func(s *readState) { s.cancel = cancel })
	defer u.state.change(func(s *readState) { s.cancel = nil })
	err := u.fillGaps(ctx)
	if u.s.isWhole() {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}

// fillGaps reads missing pieces from the upstream until the blob is whole. While other nodes are expected to send all
// missing pieces, it waits.
func (u *upstreamReader) fillGaps(ctx context.Context) error {
	for {
		from, to, ok := 0, -1, true
		if x := u.s.current(); x != nil {
			if err := u.hashBacklog(ctx, x); err != nil {
				return err
			}
			from, to, ok = x.gap()
		}
		if ok && u.s.isHosted() {
			return fmt.Errorf("pieces from %d on of %s: %w", from, u.s.digest, errNobody)
		}
		if ok {
			if err := u.readPieces(ctx, from, to); err != nil {
				if list, _ := u.s.content.get(); u.sizeFromManifest && ctx.Err() == nil {
					_ = u.measure(ctx, u.s.access(), list) // the manifest may be wrong
				}
				return err
			}
			continue
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-u.s.whole:
			return nil
		case <-u.state.gaps:
		}
	}
}

// hashBacklog hashes pieces that are here but lie beyond the known midstates, and adds their midstates to the piece
// list. A node that takes over from a lost owner may have such pieces.
func (u *upstreamReader) hashBacklog(ctx context.Context, x *exchange) error {
	for {
		i := x.list.Known()
		if i == x.list.Count() || !x.pieces().Has(i) {
			return nil
		}
		buf, err := x.readPiece(ctx, i)
		if err != nil {
			return err
		}
		err = piece.NewHasher(x.list).Piece(*buf)
		u.recycle(buf)
		if err != nil {
			return err
		}
		x.listGrew()
	}
}

// readPieces waits in the queue, and then reads the pieces [from, to) from the upstream in order; a to of -1 means
// that the size is not known. It hashes and stores one piece while the next ones arrive. Errors are final, because the
// upstream client has already retried.
func (u *upstreamReader) readPieces(ctx context.Context, from, to int) error {
	slot, leave, err := u.enterQueue(ctx)
	if err != nil {
		return err
	}
	defer leave()
	f, err := u.openFeed(ctx, from, to)
	if f == nil {
		return err
	}
	defer f.close()
	w := &pieceWriter{u: u, x: f.x, slot: slot, next: from}
	err = u.useFeed(ctx, f, w)
	return cmp.Or(w.wait(), err)
}

// useFeed checks the feed's pieces and passes them to w.
func (u *upstreamReader) useFeed(ctx context.Context, f *feed, w *pieceWriter) error {
	var h *piece.Hasher
	for i := w.next; f.hasMore(i); i++ {
		if err := u.queue.yield(ctx, w.slot); err != nil {
			return err
		}
		buf, err := f.next(ctx)
		if err != nil {
			return err
		}
		if h == nil || h.Next() != f.x.list.Known() {
			h = piece.NewHasher(f.x.list)
		}
		if err := cmp.Or(u.checkPiece(f.x, h, i, *buf), w.wait()); err != nil {
			u.recycleUpstream(buf)
			return err
		}
		w.start(buf)
		// Continuing costs the memory of one more piece, and saves time only if that piece has already arrived.
		if i == 0 || !f.hasWaiting() {
			if err := w.wait(); err != nil {
				return err
			}
		}
	}
	return nil
}

// A pieceWriter stores one piece from the upstream while its caller hashes the next. Hashing in order cannot be spread
// over processors, so its goroutine must do nothing else.
type pieceWriter struct {
	u     *upstreamReader
	x     *exchange
	slot  *queueSlot
	group errgroup.Group
	next  int // the first piece that is not stored; valid after wait
}

// start begins to store the next piece, and takes over its buffer. The caller has called wait before.
func (w *pieceWriter) start(buf *[]byte) {
	w.group.Go(func() error {
		defer w.u.recycleUpstream(buf)
		if err := w.u.storePiece(w.x, w.next, *buf); err != nil {
			return err
		}
		w.u.queue.notePiece(w.slot)
		w.next++
		return nil
	})
}

// wait blocks until no piece is being stored, and returns the first error of all pieces.
func (w *pieceWriter) wait() error { return w.group.Wait() }

// enterQueue blocks until the blob may be read from the upstream. The caller calls leave after the read.
func (u *upstreamReader) enterQueue(ctx context.Context) (slot *queueSlot, leave func(), err error) {
	size, upstream := u.s.manifestSize(), u.s.repository().Upstream
	slot = u.queue.enqueue(upstream, size > 0 && size <= smallBlob, &u.s.wanted)
	if slot.isWaiting() {
		stop := u.meters.follow(u.s.meter(), upstream)
		err = u.queue.await(ctx, slot)
		stop()
	}
	if err != nil {
		return nil, nil, err
	}
	u.state.change(func(s *readState) { s.slot = slot })
	allReads, release := u.meters.acquire(upstream)
	unfollow := allReads.Follow(u.s.meter())
	return slot, func() {
		unfollow()
		release()
		u.state.change(func(s *readState) { s.slot = nil })
		u.queue.leave(slot)
	}, nil
}

// open requests n bytes from the upstream, starting at piece from, or the rest of the blob if n is negative. If there
// is no piece list, it issues one with the size in the response. When sizes disagree, it measures the blob first. The
// caller closes the body.
func (u *upstreamReader) open(ctx context.Context, from int, n int64) (Body, error) {
	x, access := u.s.current(), u.s.access()
	var list *piece.List
	var off int64
	if x != nil {
		list = x.list
		off, _ = list.Bounds(from)
	}
	body, err := u.s.manager.openUpstream(ctx, access, u.s.digest, off, n)
	if isMismatch(err) && list != nil && !u.measured.Load() {
		return Body{}, errors.Join(err, u.measure(ctx, access, list))
	}
	if err != nil {
		return Body{}, err
	}
	u.s.confirm(access.Repository)
	if u.isDoubtful(list, body.Size) {
		_ = body.Close() // the upstream may allow only one connection
		if err := u.measure(ctx, access, list); err != nil {
			return Body{}, err
		}
		return u.open(ctx, from, n)
	}
	if list != nil {
		return body, nil
	}
	// The disk may hang, and an open request keeps clients waiting.
	defer context.AfterFunc(ctx, func() { _ = body.Close() })()
	err = u.issueList(body.Size)
	if err == nil && u.s.isWhole() {
		err = fmt.Errorf("read %s: %w", u.s.digest, blobstore.ErrWhole) // something else has stored it in the meantime
	}
	if err != nil {
		_ = body.Close()
		return Body{}, err
	}
	return body, nil
}

// checkPiece checks piece i from the upstream. The next piece of the chain extends the piece list; an earlier one must
// match it. When it does not match a list from another node, the list may be false, and the swarm ends.
func (u *upstreamReader) checkPiece(x *exchange, h *piece.Hasher, i int, data []byte) error {
	known := x.list.Known()
	var err error
	switch {
	case i < known:
		err = x.list.Check(i, data)
	case i == h.Next():
		err = h.Piece(data)
	default:
		err = fmt.Errorf("piece %d of %s: only %d can be checked: %w", i, u.s.digest, known, oci.ErrUnavailable)
	}
	if err != nil && i < known && !u.isOwnList(x) {
		u.s.piecesDoNotLeadToDigest(x.list)
		return err
	}
	if err != nil {
		return fmt.Errorf("upstream %s: %w", u.s.repository().Upstream, err)
	}
	return nil
}

func (u *upstreamReader) isOwnList(x *exchange) bool {
	return u.s.listSender() == "" && !x.content.isRestored(x.list)
}

func (u *upstreamReader) storePiece(x *exchange, i int, data []byte) error {
	if err := x.content.writePiece(x.list, i, data); err != nil {
		return err
	}
	x.noteStored(i, selfHandle, false)
	x.listGrew()
	return nil
}

// readOne reads piece i of list from an open response, in a buffer that recycleUpstream takes back.
func (u *upstreamReader) readOne(body io.Reader, list *piece.List, i int) (*[]byte, error) {
	_, n := list.Bounds(i)
	buf := u.buffer(n)
	u.buffered.Add(n)
	m, err := io.ReadFull(body, *buf)
	u.countUpstream(list.Digest(), m)
	if err == nil || n == 0 {
		return buf, nil
	}
	u.recycleUpstream(buf)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("upstream ended within piece %d of %s: %w", i, u.s.digest, oci.ErrUnavailable)
	}
	return nil, err
}
