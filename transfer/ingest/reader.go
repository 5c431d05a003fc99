package ingest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer/exchange"
)

// A Blob is the local copy that a Reader downloads into.
type Blob interface {
	// Exchange returns the exchange for the current piece list, or nil if there is no list yet.
	Exchange() *exchange.Exchange
	// Whole returns a channel that is closed once every piece is stored and verified.
	Whole() <-chan struct{}
	// UseList installs a piece list created by the Reader.
	UseList(*piece.List) error
	// IsOwnList reports whether this download created the list, rather than receiving it from another node or restoring
	// it from an interrupted download.
	IsOwnList(*piece.List) bool
	// Refute marks a list as invalid because it does not match the upstream's data.
	Refute(*piece.List)
}

// A Demand describes the requests that are waiting for a download.
type Demand interface {
	// Access returns the repository and credential for the next request.
	Access() Access
	// IsHosted reports whether the repository is hosted by the farm and therefore has no upstream.
	IsHosted() bool
	// ManifestSize returns the blob's size in bytes according to a manifest, or 0.
	ManifestSize() int64
	// Wanted returns a flag that is set once a client is waiting for the blob.
	Wanted() *atomic.Bool
	// Confirm records that the upstream served the blob from the given repository.
	Confirm(oci.Repository)
}

// A Reader downloads, in order, the pieces of a blob that no other node has. It creates the piece list if necessary.
type Reader struct {
	upstreams *Upstreams
	digest    oci.Digest
	local     Blob
	demand    Demand
	gaps      chan struct{} // signalled by CheckGaps
	speed     rateMeter
	stored    atomic.Int64 // bytes

	isTrial      atomic.Bool
	isRequesting atomic.Bool

	skipsWait        bool        // see SkipRateLimitWait
	slot             *queueSlot  // held while pieces are read
	sizeFromManifest bool        // the upstream reported no size, so the manifest's size was used
	sizeVerified     atomic.Bool // the list's size has been verified against the digest
}

// NewReader returns a Reader for blob d. Call Run to start it.
func (u *Upstreams) NewReader(d oci.Digest, local Blob, demand Demand) *Reader {
	return &Reader{upstreams: u, digest: d, local: local, demand: demand, gaps: make(chan struct{}, 1)}
}

// SetTrial sets whether the download is a trial: a speculative download of a blob that another node is also
// downloading. A trial uses only one connection.
func (r *Reader) SetTrial(isTrial bool) { r.isTrial.Store(isTrial) }

// SkipRateLimitWait makes the Reader fail immediately if the upstream returns status 429 before it has sent any data.
// Call it before Run.
func (r *Reader) SkipRateLimitWait() { r.skipsWait = true }

// CheckGaps wakes the Reader to look for pieces that other nodes are no longer expected to send.
func (r *Reader) CheckGaps() { chans.Notify(r.gaps) }

// IsRequesting reports whether the Reader is waiting for the upstream rather than for the queue or other nodes.
func (r *Reader) IsRequesting() bool { return r.isRequesting.Load() }

// Arrived returns the number of bytes received from the upstream and the time since the first byte.
func (r *Reader) Arrived() (bytes int64, took time.Duration) { return r.speed.read() }

// Stored returns the number of bytes that the Reader has verified and stored.
func (r *Reader) Stored() int64 { return r.stored.Load() }

// ErrNoHolder indicates that a hosted blob is not available from any reachable member. Hosted blobs have no upstream to
// fall back to.
var ErrNoHolder = oci.FarmError("no reachable node has the blob")

// Run downloads the pieces that are not available from any live node. It blocks until the local blob is complete, and
// reports progress to the meter in ctx. It returns ErrNoHolder if part of a hosted blob is unavailable.
func (r *Reader) Run(ctx context.Context) error {
	err := r.fillGaps(ctx)
	if chans.IsClosed(r.local.Whole()) {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}

func (r *Reader) blob() upstreamBlob {
	arrived, _ := r.Arrived()
	return upstreamBlob{access: r.demand.Access(), digest: r.digest, slot: r.slot, noWait: r.skipsWait && arrived == 0}
}

// fillGaps downloads missing pieces from the upstream until the blob is complete. It stays idle as long as other nodes
// are expected to send all missing pieces.
func (r *Reader) fillGaps(ctx context.Context) error {
	for {
		from := 0
		to := -1
		ok := true
		if x := r.local.Exchange(); x != nil {
			if err := r.hashBacklog(ctx, x); err != nil {
				return err
			}
			from, to, ok = x.Gap()
		}

		if ok && r.demand.IsHosted() {
			return fmt.Errorf("fetch piece %d and the remaining pieces of blob %s: %w", from, r.digest, ErrNoHolder)
		}
		if ok {
			if err := r.readPieces(ctx, from, to); err != nil {
				if x := r.local.Exchange(); x != nil && r.sizeFromManifest && ctx.Err() == nil {
					_ = r.verifySize(ctx, x.List) // the manifest's size may be wrong
				}
				return err
			}
			continue
		}

		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-r.local.Whole():
			return nil
		case <-r.gaps:
		}
	}
}

// hashBacklog hashes stored pieces that the piece list does not cover yet, and adds their midstates to the list. A node
// may have such pieces after taking over from a failed owner.
func (r *Reader) hashBacklog(ctx context.Context, x *exchange.Exchange) error {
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
		r.upstreams.buffers.Put(buf)
		if err != nil {
			return err
		}

		x.ListGrew()
	}
}

// readPieces waits for a queue slot and then downloads, hashes and stores the pieces [from, to) in order. If the blob's
// size is unknown, pass -1 as the end of the range. Callers should not retry on error, because the upstream client has
// already retried.
func (r *Reader) readPieces(ctx context.Context, from, to int) error {
	slot, leave, err := r.enterQueue(ctx)
	if err != nil {
		return err
	}
	defer leave()

	r.isRequesting.Store(true)
	defer r.isRequesting.Store(false)

	f, err := r.openFeed(ctx, from, to)
	if f == nil {
		return err
	}
	defer f.close()

	w := &pieceWriter{upstreams: r.upstreams, x: f.x, slot: slot, stored: &r.stored, next: from}
	err = r.useFeed(ctx, f, w)
	return cmp.Or(w.wait(), err)
}

// openFeed sends the first request for the pieces [from, to) and returns a feed, which the caller must close. It
// creates the piece list if necessary. It returns nil, nil if there is nothing left to read.
func (r *Reader) openFeed(ctx context.Context, from, to int) (*feed, error) {
	limit := max(1, r.upstreams.connections(r.demand.Access().Repository))
	if r.isTrial.Load() {
		limit = 1
	}

	to, part := r.firstRequest(from, to, limit)
	if to == from {
		return nil, nil //nolint:nilnil // there is nothing to read
	}

	ctx, cancel := context.WithCancel(ctx)
	sent := time.Now()
	body, err := r.request(ctx, part)
	if err != nil {
		cancel()
		return nil, err
	}

	x := r.local.Exchange()
	if to < 0 {
		to = x.List.Count()
	}

	f := &feed{
		Upstreams:   r.upstreams,
		x:           x,
		open:        r.request,
		speed:       &r.speed,
		to:          to,
		ctx:         ctx,
		cancel:      cancel,
		conns:       1,
		firstStored: make(chan struct{}),
	}

	f.depth = bufferDepth(r.upstreams.feeds.Add(1))
	if f.depth < shortRequest || body.Skip > 0 {
		// Extra connections do not help if concurrent downloads already saturate the link, or if the upstream does not
		// support ranges and starts every response at byte 0.
		limit = 1
	}
	f.tuner = newConnTuner(limit, time.Since(sent))

	end := to
	if body.End >= 0 && body.End < x.List.Size() {
		end = int(body.End / x.List.PieceSize())
	}
	f.start(&upstreamRequest{from: from, to: min(to, end)}, body)
	f.requested = min(to, end)
	return f, nil
}

// firstRequest returns the byte range of the first upstream request for the pieces [from, to). If to is -1, the pieces
// extend to the end of the blob. With multiple connections, the range may cover only the first longRequest pieces.
//
// The caller needs to download only the pieces [from, end). This range may be shorter than [from, to), because pieces
// can arrive while the download is queued.
func (r *Reader) firstRequest(from, to, connections int) (end int, part Range) {
	x := r.local.Exchange()
	if x == nil {
		return to, Range{Length: r.firstBytes(connections), Total: -1}
	}

	if to < 0 {
		to = x.List.Count()
	}
	end = x.GapEnd(from, to)

	off, _ := x.List.Bounds(from)
	part = exactRange(off, -1)
	if end < x.List.Count() {
		endOff, _ := x.List.Bounds(end)
		part = exactRange(off, endOff-off)
	}

	if end-from >= 2*longRequest && connections > 1 {
		part.Length = longRequest * x.List.PieceSize()
	}
	return end, part
}

// firstBytes returns the length of the first upstream request for a blob that has no piece list yet. It returns -1,
// meaning the entire blob, unless the blob is large enough to download over multiple connections.
func (r *Reader) firstBytes(connections int) int64 {
	size := r.demand.ManifestSize()
	first := longRequest * piece.SizeFor(size)
	if size < 2*first || connections < 2 {
		return -1
	}
	return first
}

// useFeed verifies the feed's pieces and passes them to w.
func (r *Reader) useFeed(ctx context.Context, f *feed, w *pieceWriter) error {
	var h *piece.Hasher
	for i := w.next; f.hasMore(i); i++ {
		if err := r.upstreams.queue.yield(ctx, w.slot); err != nil {
			return err
		}

		buf, err := f.next(ctx)
		if err != nil {
			return err
		}

		if h == nil || h.Next() != f.x.List.Known() {
			h = piece.NewHasher(f.x.List)
		}
		if err := cmp.Or(r.checkPiece(f.x, h, i, *buf), w.wait()); err != nil {
			r.upstreams.recycle(buf)
			return err
		}

		w.start(buf)
		// Wait for the write unless the next piece is ready to hash. With nothing to hash, a background write saves no
		// time and needs an extra buffer.
		if i == 0 || !f.hasBuffered() {
			if err := w.wait(); err != nil {
				return err
			}
		}
	}

	return nil
}

// A pieceWriter stores one piece in the background while its caller hashes the next. Hashing a blob cannot be
// parallelized, so the hashing goroutine should do as little other work as possible.
type pieceWriter struct {
	upstreams *Upstreams
	x         *exchange.Exchange
	slot      *queueSlot
	stored    *atomic.Int64 // bytes
	group     errgroup.Group
	next      int // first piece not yet stored; valid after wait
}

// start stores the next piece in the background, taking ownership of buf. The caller must call wait first.
func (w *pieceWriter) start(buf *[]byte) {
	w.group.Go(func() error {
		defer w.upstreams.recycle(buf)
		if err := w.x.StorePiece(w.next, *buf); err != nil {
			return err
		}

		w.stored.Add(int64(len(*buf)))
		w.x.ListGrew()
		w.upstreams.queue.recordPiece(w.slot)
		w.next++
		return nil
	})
}

// wait blocks until the pending write finishes and returns the first error from any write.
func (w *pieceWriter) wait() error { return w.group.Wait() }

// enterQueue blocks until the download may start. The caller must call leave when the download finishes.
func (r *Reader) enterQueue(ctx context.Context) (slot *queueSlot, leave func(), err error) {
	size := r.demand.ManifestSize()
	upstream := r.demand.Access().Repository.Upstream
	slot = r.upstreams.queue.enqueue(upstream, size > 0 && size <= smallBlob, r.demand.Wanted())
	if slot.isWaiting() {
		stop := r.upstreams.meters.Follow(progress.From(ctx), upstream)
		err = r.upstreams.queue.await(ctx, slot)
		stop()
	}
	if err != nil {
		return nil, nil, err
	}

	r.slot = slot
	allReads, release := r.upstreams.meters.Acquire(upstream)
	unfollow := allReads.Follow(progress.From(ctx))

	return slot, func() {
		unfollow()
		release()
		r.slot = nil
		r.upstreams.queue.leave(slot)
	}, nil
}

// request opens a range of the blob on the upstream, and creates the piece list if necessary. If the blob's size is in
// doubt, it measures the blob first; see needsSizeCheck. The caller must close the body.
func (r *Reader) request(ctx context.Context, part Range) (Body, error) {
	x := r.local.Exchange()
	blob := r.blob()
	var list *piece.List
	if x != nil {
		list = x.List
	}

	body, err := r.upstreams.open(ctx, blob, part)
	if oci.IsMismatch(err) && list != nil && !r.sizeVerified.Load() {
		return Body{}, errors.Join(err, r.verifySize(ctx, list))
	}
	if err != nil {
		return Body{}, err
	}
	r.demand.Confirm(blob.access.Repository)

	if r.needsSizeCheck(list, body.Size) {
		_ = body.Close() // the upstream may allow only one connection
		if err := r.verifySize(ctx, list); err != nil {
			return Body{}, err
		}
		return r.request(ctx, part)
	}

	if list != nil {
		return body, nil
	}

	// issueList blocks if the disk hangs. Close the body on cancellation anyway, because clients keep waiting as long
	// as a request is open.
	defer context.AfterFunc(ctx, func() { _ = body.Close() })()
	err = r.issueList(body.Size)
	if err == nil && chans.IsClosed(r.local.Whole()) {
		// Another writer stored the blob in the meantime.
		err = fmt.Errorf("read %s: %w", r.digest, blobstore.ErrAlreadyCommitted)
	}
	if err != nil {
		_ = body.Close()
		return Body{}, err
	}

	return body, nil
}

// checkPiece verifies piece i against the piece list, or extends the list if i is the next piece to hash. If the piece
// does not match a known midstate and this download did not create the list, the list is marked as invalid.
func (r *Reader) checkPiece(x *exchange.Exchange, h *piece.Hasher, i int, data []byte) error {
	known := x.List.Known()
	var err error
	switch {
	case i < known:
		err = x.List.Check(i, data)
	case i == h.Next():
		err = h.Piece(data)
	default:
		err = fmt.Errorf("verify piece %d of %s: checksums are known for only %d pieces: %w",
			i, r.digest, known, oci.ErrUnavailable)
	}

	if err != nil && i < known && !r.local.IsOwnList(x.List) {
		r.local.Refute(x.List)
		return err
	}
	if err != nil {
		return fmt.Errorf("upstream %s: %w", r.demand.Access().Repository.Upstream, err)
	}
	return nil
}
