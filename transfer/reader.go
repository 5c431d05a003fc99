package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/cache/blobstore"
	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/piece"
)

// An upstreamReader reads the pieces of a blob that no other node has from the upstream, in order, and issues the
// blob's piece list if there is none.
type upstreamReader struct {
	*upstreams
	local  *localBlob
	demand *demand
	stop   context.CancelCauseFunc // ends the context of run
	gaps   chan struct{}           // has a value when pieces that other nodes were to send may have to be read
	speed  speedometer
	stored atomic.Int64 // bytes of the pieces that the reader has verified and stored

	isTrial      atomic.Bool // another node is the root, until this one wins
	isRequesting atomic.Bool // the reader waits for the upstream, and not for the queue or its neighbours

	slot             *queueSlot  // held while pieces are read
	sizeFromManifest bool        // the piece list has the size of a manifest, because the upstream announces none
	sizeIsProven     atomic.Bool // the digest has proven the size of the piece list
}

// errNobody says that no member has a hosted blob, which has no upstream.
var errNobody = oci.FarmError("no reachable node has the blob")

// run reads every piece that no live node has, until the blob is whole here. It returns errNobody when a hosted blob
// has a gap.
func (u *upstreamReader) run(ctx context.Context) error {
	err := u.fillGaps(ctx)
	if u.local.isWhole() {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}

// blob returns what the reader requests now.
func (u *upstreamReader) blob() upstreamBlob {
	return upstreamBlob{access: u.demand.access(), digest: u.local.digest, slot: u.slot}
}

// fillGaps reads missing pieces from the upstream until the blob is whole. While other nodes are expected to send all
// missing pieces, it waits.
func (u *upstreamReader) fillGaps(ctx context.Context) error {
	for {
		from, to, ok := 0, -1, true
		if x := u.local.current(); x != nil {
			if err := u.hashBacklog(ctx, x); err != nil {
				return err
			}
			from, to, ok = x.Gap()
		}
		if ok && u.demand.isHosted() {
			return fmt.Errorf("pieces from %d on of %s: %w", from, u.local.digest, errNobody)
		}
		if ok {
			if err := u.readPieces(ctx, from, to); err != nil {
				if list, _ := u.local.content.get(); u.sizeFromManifest && ctx.Err() == nil {
					_ = u.proveSize(ctx, list) // the manifest may be wrong
				}
				return err
			}
			continue
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-u.local.whole:
			return nil
		case <-u.gaps:
		}
	}
}

// hashBacklog hashes pieces that are here but lie beyond the known midstates, and adds their midstates to the piece
// list. A node that takes over from a lost owner may have such pieces.
func (u *upstreamReader) hashBacklog(ctx context.Context, x *exchange.Exchange) error {
	for {
		i := x.List.Known()
		if i == x.List.Count() || !x.Pieces().Has(i) {
			return nil
		}
		buf, err := x.ReadPiece(ctx, i)
		if err != nil {
			return err
		}
		err = piece.NewHasher(x.List).Piece(*buf)
		u.buffers.Put(buf)
		if err != nil {
			return err
		}
		x.ListGrew()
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
	u.isRequesting.Store(true)
	defer u.isRequesting.Store(false)
	f, err := u.openFeed(ctx, from, to)
	if f == nil {
		return err
	}
	defer f.close()
	w := &pieceWriter{recycle: u.recycleUpstream, queue: u.queue, x: f.x, slot: slot, stored: &u.stored, next: from}
	err = u.useFeed(ctx, f, w)
	return cmp.Or(w.wait(), err)
}

// openFeed sends the first request for the pieces [from, to); a to of -1 means to the end of a blob of unknown size.
// The response creates the piece list if there is none. It returns nil without an error when there is nothing left to
// read. The caller closes the feed.
func (u *upstreamReader) openFeed(ctx context.Context, from, to int) (*feed, error) {
	most := max(1, u.connectionsTo(u.demand.access().Repository))
	if u.isTrial.Load() { // a trial measures one connection
		most = 1
	}
	to, n := u.firstRequest(from, to, most)
	if to == from {
		return nil, nil //nolint:nilnil // there is nothing to read
	}
	ctx, cancel := context.WithCancel(ctx)
	sent := time.Now()
	body, err := u.request(ctx, from, n)
	if err != nil {
		cancel()
		return nil, err
	}
	x := u.local.current()
	if to < 0 {
		to = x.List.Count()
	}
	f := &feed{
		upstreams: u.upstreams, x: x, open: u.request, speed: &u.speed,
		to: to, ctx: ctx, cancel: cancel, width: 1, firstStored: make(chan struct{}),
	}
	f.depth = waitingPieces(u.feeds.Add(1))
	if f.depth < shortRequest || body.Skip > 0 {
		// Many blobs saturate the network link together. Without ranges, every request would start at byte 0.
		most = 1
	}
	f.pacer = newPacer(most, time.Since(sent))
	end := to
	if body.End >= 0 && body.End < x.List.Size() {
		end = int(body.End / x.List.PieceSize())
	}
	f.start(&upstreamRequest{from: from, to: min(to, end)}, body)
	f.requested = min(to, end)
	return f, nil
}

// firstRequest plans the first upstream request for the pieces [from, to); a to of -1 means to the end.
//
// The caller must read the pieces [from, end). end is less than to when pieces have arrived meanwhile, and equals from
// when nothing is left to read. n is the request's length in bytes, or -1 for the rest of the blob. When connections is
// above 1, a long read starts with only longRequest pieces, so that other connections can read the rest.
func (u *upstreamReader) firstRequest(from, to, connections int) (end int, n int64) {
	x := u.local.current()
	if x == nil {
		return to, u.firstBytes(connections)
	}
	if to < 0 {
		to = x.List.Count()
	}
	end = x.GapEnd(from, to)
	last := end
	if end-from >= 2*longRequest && connections > 1 {
		last = from + longRequest
	}
	if last >= x.List.Count() {
		return end, -1
	}
	off, _ := x.List.Bounds(from)
	behind, _ := x.List.Bounds(last)
	return end, behind - off
}

// firstBytes returns how many bytes the first upstream request should fetch of a blob that has no piece list yet. The
// result covers longRequest pieces, so that other connections can fetch the rest in parallel. It is -1, meaning the
// whole blob, if the blob is small or connections is below 2.
func (u *upstreamReader) firstBytes(connections int) int64 {
	size := u.demand.manifestSize()
	first := longRequest * piece.SizeFor(size)
	if size < 2*first || connections < 2 {
		return -1
	}
	return first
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
		if h == nil || h.Next() != f.x.List.Known() {
			h = piece.NewHasher(f.x.List)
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
	recycle func(*[]byte)
	queue   *readQueue
	x       *exchange.Exchange
	slot    *queueSlot
	stored  *atomic.Int64 // bytes
	group   errgroup.Group
	next    int // the first piece that is not stored; valid after wait
}

// start begins to store the next piece, and takes over its buffer. The caller has called wait before.
func (w *pieceWriter) start(buf *[]byte) {
	w.group.Go(func() error {
		defer w.recycle(buf)
		if err := w.x.StorePiece(w.next, *buf); err != nil {
			return err
		}
		w.stored.Add(int64(len(*buf)))
		w.x.ListGrew()
		w.queue.notePiece(w.slot)
		w.next++
		return nil
	})
}

// wait blocks until no piece is being stored, and returns the first error of all pieces.
func (w *pieceWriter) wait() error { return w.group.Wait() }

// enterQueue blocks until the blob may be read from the upstream. The caller calls leave after the read.
func (u *upstreamReader) enterQueue(ctx context.Context) (slot *queueSlot, leave func(), err error) {
	size, upstream := u.demand.manifestSize(), u.demand.access().Repository.Upstream
	slot = u.queue.enqueue(upstream, size > 0 && size <= smallBlob, &u.demand.wanted)
	if slot.isWaiting() {
		stop := u.meters.Follow(u.local.life.meter(), upstream)
		err = u.queue.await(ctx, slot)
		stop()
	}
	if err != nil {
		return nil, nil, err
	}
	u.slot = slot
	allReads, release := u.meters.Acquire(upstream)
	unfollow := allReads.Follow(u.local.life.meter())
	return slot, func() {
		unfollow()
		release()
		u.slot = nil
		u.queue.leave(slot)
	}, nil
}

// request asks the upstream for n bytes, starting at piece from, or for the rest of the blob if n is negative. If
// there is no piece list, it issues one with the size in the response. When sizes disagree, it measures the blob first.
// The caller closes the body.
func (u *upstreamReader) request(ctx context.Context, from int, n int64) (Body, error) {
	x, blob := u.local.current(), u.blob()
	var list *piece.List
	var off int64
	if x != nil {
		list = x.List
		off, _ = list.Bounds(from)
	}
	body, err := u.open(ctx, blob, off, n)
	if isMismatch(err) && list != nil && !u.sizeIsProven.Load() {
		return Body{}, errors.Join(err, u.proveSize(ctx, list))
	}
	if err != nil {
		return Body{}, err
	}
	u.demand.confirm(blob.access.Repository)
	if u.isDoubtful(list, body.Size) {
		_ = body.Close() // the upstream may allow only one connection
		if err := u.proveSize(ctx, list); err != nil {
			return Body{}, err
		}
		return u.request(ctx, from, n)
	}
	if list != nil {
		return body, nil
	}
	// The disk may hang, and an open request keeps clients waiting.
	defer context.AfterFunc(ctx, func() { _ = body.Close() })()
	err = u.issueList(body.Size)
	if err == nil && u.local.isWhole() {
		// Something else has stored it in the meantime.
		err = fmt.Errorf("read %s: %w", u.local.digest, blobstore.ErrWhole)
	}
	if err != nil {
		_ = body.Close()
		return Body{}, err
	}
	return body, nil
}

// checkPiece checks piece i from the upstream. The next piece of the chain extends the piece list; an earlier one must
// match it. When it does not match a list from another node, the list may be false, and the swarm ends.
func (u *upstreamReader) checkPiece(x *exchange.Exchange, h *piece.Hasher, i int, data []byte) error {
	known := x.List.Known()
	var err error
	switch {
	case i < known:
		err = x.List.Check(i, data)
	case i == h.Next():
		err = h.Piece(data)
	default:
		err = fmt.Errorf("piece %d of %s: only %d can be checked: %w", i, u.local.digest, known, oci.ErrUnavailable)
	}
	if err != nil && i < known && !u.isOwnList(x) {
		u.local.piecesDoNotLeadToDigest(x.List)
		return err
	}
	if err != nil {
		return fmt.Errorf("upstream %s: %w", u.demand.access().Repository.Upstream, err)
	}
	return nil
}

func (u *upstreamReader) isOwnList(x *exchange.Exchange) bool {
	return u.local.listSender() == "" && !u.local.content.isRestored(x.List)
}
