package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/search"
)

// A Handle lets one client read a blob during or after its fetch. It is not safe for concurrent use.
//
// If a source fails, a Handle's methods keep waiting while other sources are tried. If the disk cannot store the blob,
// the Handle leaves the swarm and streams the remaining data without storing it.
type Handle struct {
	manager *Manager
	want    BlobRequest
	swarm   *blobSwarm   // nil when through is set
	through *passThrough // nil while the blob comes from its swarm
	reader  *blobReader  // nil until the first write
	size    int64        // blob size reported to the client; 0 if not yet reported
	sent    bool         // the client may have received bytes
	list    *piece.List  // piece list of the last bytes sent from a swarm, if any

	wasWhole bool // the blob was cached when Get was called
}

// A blobReader reads the blob's file for one client. One of whole and partial is set.
type blobReader struct {
	x       *exchange.Exchange // exchange for the file's piece list
	whole   *blobstore.Reader
	partial *blobstore.PartialReader
}

// A Source identifies where a client's data comes from.
type Source int

// Possible values of Source.
const (
	FromDisk Source = iota
	FromPeer
	FromUpstream
)

// Source reports where the blob's data comes from. It returns FromDisk only if this node already had the blob when Get
// was called. Checking any later would misreport small blobs as cached, because their fetch often completes before the
// first read.
func (h *Handle) Source() Source {
	switch {
	case h.through != nil:
		return h.through.source()
	case h.wasWhole:
		return FromDisk
	case h.swarm.fromUpstream.Load():
		return FromUpstream
	}
	return FromPeer
}

// Size blocks until the blob's size is known and returns it in bytes. It returns an error if the fetch fails.
func (h *Handle) Size(ctx context.Context) (int64, error) {
	err := h.do(ctx, func(ctx context.Context) (err error) {
		if h.through != nil {
			h.size, err = h.through.size(ctx)
			return err
		}

		if err := h.swarm.life.await(ctx, h.swarm.local.sized); err != nil {
			return err
		}
		h.size = h.swarm.local.size.Load()
		return nil
	})
	return h.size, err
}

// Ready blocks until the byte at off can be read.
func (h *Handle) Ready(ctx context.Context, off int64) error {
	return h.do(ctx, func(ctx context.Context) error { return h.ready(ctx, off) })
}

// WriteRange writes n bytes starting at off to w as they arrive. It uses sendfile if w can read directly from an
// *os.File.
//
// Pieces are checked against the piece list, which may itself be corrupt, so the last piece is withheld until the
// digest is verified. That check also validates all earlier reads, because a Handle uses one list throughout. A client
// that receives every byte, in any order, therefore has the correct data.
func (h *Handle) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	end := off + n
	return h.do(ctx, func(ctx context.Context) error {
		err := h.ready(ctx, off)
		for err == nil && off < end {
			off, err = h.writeSome(ctx, w, off, end)
		}
		return err
	})
}

// Done blocks until the blob's digest is verified. It returns an error if the fetch fails.
func (h *Handle) Done(ctx context.Context) error {
	return h.do(ctx, func(ctx context.Context) error {
		if h.through != nil {
			return h.through.load(ctx, math.MaxInt64)
		}
		return h.swarm.life.await(ctx, h.swarm.local.whole)
	})
}

// Stored blocks until the store has committed or rejected the blob. It may be called only if BlobRequest.Prefetch was
// set.
func (h *Handle) Stored(ctx context.Context) error {
	return h.do(ctx, func(ctx context.Context) error { return h.swarm.life.await(ctx, h.swarm.stored) })
}

// Close releases the blob. An unfinished fetch continues for timing.Linger. Close is idempotent.
func (h *Handle) Close() error {
	if h.through != nil {
		h.through.close()
	}
	h.leaveSwarm()
	return nil
}

// maxRetries is the maximum number of times a Handle restarts a fetch.
const maxRetries = 3

// do runs operation. If it fails with a recoverable error, do retries it using another source or a pass-through.
func (h *Handle) do(ctx context.Context, operation func(context.Context) error) error {
	// Extend the client's timeout to give the search time to detect a failed source and fail over.
	defer progress.From(ctx).Open(timing.StallTimeout)()
	for retries := 0; ; retries++ {
		err := h.try(ctx, operation)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if retries >= maxRetries || !h.prepareRetry(err) {
			return wrapLocalError(h.want.Digest, err)
		}
	}
}

// try runs operation once. It cancels operation if the swarm fails, so that a hung disk cannot block the client
// forever.
func (h *Handle) try(ctx context.Context, operation func(context.Context) error) error {
	s := h.swarm
	if s == nil {
		return operation(ctx)
	}

	defer progress.From(ctx).Follow(s.life.meter())()
	own, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.life.ctx, func() {
		if !s.local.isWhole() || errors.Is(s.life.failure(), errPieceLost) {
			cancel()
		}
	})()

	err := operation(own)
	switch {
	case ctx.Err() != nil && err != nil:
		return context.Cause(ctx)
	case errors.Is(err, context.Canceled), errors.Is(err, blobstore.ErrClosed):
		return cmp.Or(s.life.failure(), err)
	case errors.Is(err, blobstore.ErrDropped):
		return cmp.Or[error](s.life.failure(), exchange.ErrListReplaced)
	}
	return err
}

// prepareRetry prepares another attempt after err and reports whether one is possible. Once the client has received
// data, the piece list must not change, because a new list cannot verify bytes that were already sent.
func (h *Handle) prepareRetry(err error) bool {
	_, isCorrupt := errors.AsType[*search.CorruptPeerDataError](err)
	switch {
	case errors.Is(err, blobstore.ErrNotStored) && h.through == nil && h.want.passesThrough():
		h.through = newPassThrough(h.manager, h.want)
		if h.sent {
			h.through.list = h.list.Clone() // other clients may still append to the original
			h.through.swarmClosed = h.swarm.closed
		}
		h.leaveSwarm()
		return true
	case errors.Is(err, errPieceLost) && h.sentOnlyVerified():
		return h.rejoin()
	case h.sent:
		return false
	case isCorrupt && h.through != nil:
		h.through.close()
		h.through = newPassThrough(h.manager, h.want)
		return true
	case errors.Is(err, exchange.ErrListReplaced):
		h.closeReader()
		h.swarm.local.content.files.RLock() // block until the piece list has been replaced
		defer h.swarm.local.content.files.RUnlock()
		return true
	case isCorrupt:
		return h.rejoin()
	}
	return false
}

// sentOnlyVerified reports whether all bytes sent to the client have been verified against the digest.
func (h *Handle) sentOnlyVerified() bool {
	return !h.sent || h.list == h.swarm.local.current().List
}

// rejoin moves h to a new swarm for the blob, or to a pass-through if the blob cannot be stored. It reports whether it
// succeeded.
func (h *Handle) rejoin() bool {
	next, err := h.manager.swarm(h.want)
	if err != nil {
		return errors.Is(err, blobstore.ErrNotStored) && h.prepareRetry(err)
	}
	h.leaveSwarm()
	h.swarm = next
	return true
}

// wrapLocalError converts internal errors, such as a cancelled fetch, to errAborted so that callers see
// oci.ErrUnavailable. It returns other errors unchanged.
func wrapLocalError(d oci.Digest, err error) error {
	for _, local := range []error{blobstore.ErrClosed, errAbandoned, context.Canceled, context.DeadlineExceeded} {
		if errors.Is(err, local) {
			return fmt.Errorf("fetch %s: %w: %v", d, errAborted, err) //nolint:errorlint // not the client's context
		}
	}
	return err
}

// ready is like Ready, but does not retry. It makes the scheduler prioritize the piece that contains off.
func (h *Handle) ready(ctx context.Context, off int64) error {
	if h.through != nil {
		if err := h.through.load(ctx, off); err != nil {
			return err
		}
		return h.checkSize(h.through.list.Size())
	}

	s := h.swarm
	if err := s.life.await(ctx, s.local.released); err != nil {
		return err
	}

	x := s.local.current()
	if err := h.checkSize(x.List.Size()); err != nil {
		return err
	}

	_, data := s.local.content.get()
	// The blob's size is unverified, so a read at or past the end must wait for the digest check.
	if s.local.isWhole() || data.partial == nil || off >= x.List.Size() {
		return s.life.await(ctx, s.local.whole)
	}

	x.SetWanted(off)
	_, err := data.partial.Readable(ctx, off)
	return err
}

// checkSize returns an error if size differs from the size that was already reported to the client.
func (h *Handle) checkSize(size int64) error {
	if h.size > 0 && size != h.size {
		return fmt.Errorf("blob %s is %d bytes long, but its size was previously reported as %d bytes: %w",
			h.want.Digest, size, h.size, oci.ErrUnavailable)
	}
	return nil
}

// piecesPerStep is the number of pieces to write before reporting the client's new position to the scheduler.
const piecesPerStep = 4

// writeSome writes a prefix of the range [off, end) to w and returns the next offset to write.
func (h *Handle) writeSome(ctx context.Context, w io.Writer, off, end int64) (int64, error) {
	if h.through != nil {
		h.sent = true
		return h.through.writeSome(ctx, w, off, end)
	}

	if err := h.openReader(); err != nil {
		return off, err
	}
	h.sent = true
	h.list = h.reader.x.List

	if h.reader.whole != nil {
		return end, h.reader.whole.WriteRange(ctx, w, off, end-off)
	}

	if x := h.reader.x; !h.swarm.local.isWhole() {
		step := piecesPerStep * x.List.PieceSize()
		if h.manager.peers.Download.Rate() > 0 { // when rate-limited, request only what the client needs next
			step = x.List.PieceSize()
		}
		x.SetWanted(off)
		end = min(end, off-off%step+step)
	}

	err := h.reader.partial.WriteRange(ctx, w, off, end-off)
	return h.reader.partial.Offset(), err
}

func (h *Handle) openReader() (err error) {
	if h.reader != nil {
		return nil
	}

	c := h.swarm.local.content
	c.files.RLock()
	defer c.files.RUnlock()
	list, data := c.get()
	if err := h.checkSize(list.Size()); err != nil {
		return err
	}

	r := &blobReader{x: h.swarm.local.current()}
	switch {
	case data.blob != nil:
		r.whole, err = data.blob.NewReader()
	case data.partial != nil:
		r.partial, err = data.partial.OpenReader()
	default:
		err = h.swarm.life.failure()
	}

	if err == nil {
		h.reader = r
	}
	return err
}

// closeReader closes the blob's file. It closes a partial blob in the background, because closing the last reader
// writes to the disk and may hang.
func (h *Handle) closeReader() {
	r := h.reader
	h.reader = nil
	switch {
	case r == nil:
	case r.whole != nil:
		_ = r.whole.Close()
	default:
		h.manager.inBackground(func() { _ = r.partial.Close() })
	}
}

func (h *Handle) leaveSwarm() {
	h.closeReader()
	if h.swarm != nil {
		h.swarm.demand.release()
		h.swarm = nil
	}
}
