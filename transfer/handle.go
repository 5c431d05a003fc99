package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Handle lets one client read a blob while it is being fetched, or after that. Only Close may be called by another goroutine.
//
// Its methods have no timeout. While they block, the progress.Meter of their context follows the blob.
type Handle struct {
	swarm    *blobSwarm
	want     Want
	reader   io.Closer
	readFrom *exchange                                                  // of the piece list that reader belongs to
	write    func(ctx context.Context, w io.Writer, off, n int64) error // nil until a reader is open
	size     int64                                                      // that the client was told; 0 before
	sent     bool                                                       // the client may have got bytes
	once     sync.Once
}

// A Source says where the bytes for a client come from.
type Source int

// The sources of a client's bytes.
const (
	FromDisk Source = iota
	FromPeer
	FromUpstream
)

// Source returns where the blob comes from now: FromDisk when it is whole here, FromUpstream while this node reads the
// upstream, and FromPeer otherwise.
func (h *Handle) Source() Source {
	switch {
	case h.Complete():
		return FromDisk
	case h.Reads():
		return FromUpstream
	default:
		return FromPeer
	}
}

// Size blocks until the blob's size is known and returns it in bytes, or the error of the fetch.
func (h *Handle) Size(ctx context.Context) (int64, error) {
	if err := h.swarm.await(ctx, h.swarm.listed); err != nil {
		return 0, err
	}
	list, _ := h.swarm.content.get()
	h.size = list.Size()
	return h.size, nil
}

// Complete reports whether the whole blob is on this node.
func (h *Handle) Complete() bool { return h.swarm.isWhole() }

// Reads reports whether this node reads the blob from the upstream now.
func (h *Handle) Reads() bool { return h.swarm.reading.isActive() }

// Near reports whether the byte at off is here, or will be soon because it lies in one of the first pieces or shortly
// behind a piece that is here. It is false while the blob has no piece list.
func (h *Handle) Near(off int64) bool {
	list, data := h.swarm.content.get()
	if h.swarm.isWhole() || data.isWhole() {
		return true
	}
	if list == nil || data.partial == nil {
		return false
	}
	i := int(off / list.PieceSize())
	for back := i; back >= max(0, i-longRequest); back-- {
		if data.partial.Has(back) {
			return true
		}
	}
	return i < longRequest
}

// Ready blocks until the byte at off can be read. When the piece list turns out false, it starts the fetch again first.
func (h *Handle) Ready(ctx context.Context, off int64) error {
	for try := 0; ; try++ {
		err := h.ready(ctx, off)
		if !h.retry(err, try) {
			return err
		}
	}
}

// ready is one attempt of Ready.
func (h *Handle) ready(ctx context.Context, off int64) error {
	s := h.swarm
	defer progress.From(ctx).Follow(s.meter())()
	if err := s.await(ctx, s.listed); err != nil {
		return err
	}
	x, whole := s.current(), s.isWhole()
	_, data := s.content.get()
	if !whole {
		x.setWanted(off)
	}
	if err := h.checkSize(x.list.Size()); err != nil {
		return err
	}
	switch {
	case whole:
		return nil
	case data.partial == nil, off >= x.list.Size(): // only the digest proves that the blob ends before off
		return s.await(ctx, s.whole)
	}
	_, err := data.partial.Readable(ctx, off)
	if _, gone := errors.AsType[*blobstore.GoneError](err); gone {
		return nil // writeRange reads the piece from the upstream
	}
	return s.explain(ctx, err)
}

// checkSize returns an error when the client was told another size of the blob before.
func (h *Handle) checkSize(size int64) error {
	if h.size > 0 && size != h.size {
		return fmt.Errorf("%s has %d bytes and not %d as was said before: %w", h.swarm.digest, size, h.size, oci.ErrUnavailable)
	}
	return nil
}

// WriteRange writes n bytes from off to w as they arrive. w gets an *os.File when it can read from one, so that sendfile can be
// used.
//
// The last piece is not written before the whole digest is proven. Earlier pieces only match their piece list, which may be
// false. All bytes of one Handle belong to the same list, so a client that gets the whole blob gets the right one, in any order
// of ranges.
func (h *Handle) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	for try := 0; ; try++ {
		err := h.writeRange(ctx, w, off, n)
		if !h.retry(err, try) {
			return err
		}
	}
}

// maxRetries is how often a Handle starts a fetch again.
const maxRetries = 2

// retry reports whether the operation that failed with err may succeed with another piece list, and prepares that. It never
// does after the client has got a byte: a new list proves nothing about the bytes of the old one.
func (h *Handle) retry(err error, try int) bool {
	if err == nil || h.sent || try >= maxRetries {
		return false
	}
	if errors.Is(err, errOtherList) {
		h.closeReader()
		h.swarm.content.files.RLock() // until the new list is in place
		defer h.swarm.content.files.RUnlock()
		return true
	}
	if _, falseList := errors.AsType[*tracker.FalseError](err); !falseList {
		return false
	}
	old := h.swarm
	s, err := old.e.swarm(h.want)
	if err != nil {
		return false
	}
	h.closeReader()
	h.swarm = s
	old.addUser(-1)
	return true
}

// closeReader closes the open reader, if any. The next write opens a new one.
func (h *Handle) closeReader() {
	if h.reader != nil {
		_ = h.reader.Close()
	}
	h.reader, h.write = nil, nil
}

// isRepositoryError reports whether err is about the repository through which a blob is fetched, or about the rights of the
// client. The blob may still be fetched through another repository or for another client.
func isRepositoryError(err error) bool {
	return errors.Is(err, oci.ErrNotFound) || errors.Is(err, oci.ErrNameUnknown) || errors.Is(err, errNobody) ||
		errors.Is(err, oci.ErrUnauthorized) || errors.Is(err, oci.ErrDenied)
}

// piecesPerStep is how many pieces are written before package swarm is told the client's new position.
const piecesPerStep = 4

// writeRange is one attempt of WriteRange. It reads bytes that no node has in memory any more from the upstream.
func (h *Handle) writeRange(ctx context.Context, w io.Writer, off, n int64) error {
	if err := h.ready(ctx, off); err != nil {
		return err
	}
	if err := h.openReader(); err != nil {
		return err
	}
	defer progress.From(ctx).Follow(h.swarm.meter())()
	x := h.readFrom
	step := piecesPerStep * x.list.PieceSize()
	if x.peers.Download.Rate() > 0 { // under a limit, each of the few requests must serve the client
		step = x.list.PieceSize()
	}
	for at, end := off, off+n; at < end; {
		to := end
		if !h.swarm.isWhole() {
			x.setWanted(at)
			to = min(end, at-at%step+step)
		}
		h.sent = true
		err := h.write(ctx, w, at, to-at)
		if gone, ok := errors.AsType[*blobstore.GoneError](err); ok {
			to, err = h.swarm.readAlone(ctx, x, h.want, w, gone.Offset, end)
		}
		if err != nil {
			return h.swarm.explain(ctx, err)
		}
		at = to
	}
	return nil
}

// openReader opens a reader of the blob's data: in memory, whole, or partial. It does nothing when one is open.
func (h *Handle) openReader() error {
	if h.write != nil {
		return nil
	}
	c := h.swarm.content
	c.files.RLock()
	defer c.files.RUnlock()
	list, data := c.get()
	if err := h.checkSize(list.Size()); err != nil {
		return err
	}
	h.readFrom = h.swarm.current()
	switch {
	case data.small != nil:
		h.write = func(_ context.Context, w io.Writer, off, n int64) error {
			if size := int64(len(data.small)); off+n > size {
				return fmt.Errorf("read blob %s: %d bytes at %d of %d", c.digest, n, off, size)
			}
			_, err := w.Write(data.small[off : off+n])
			return err
		}
	case data.blob != nil:
		r, err := data.blob.NewReader()
		if err != nil {
			return err
		}
		h.reader, h.write = r, r.WriteRange
	case data.partial != nil:
		r, err := data.partial.OpenReader()
		if err != nil {
			return err
		}
		h.reader, h.write = r, r.WriteRange
	default:
		return h.openStored()
	}
	return nil
}

// openStored opens the whole blob that an ended swarm has left in the store.
func (h *Handle) openStored() error {
	if err := h.swarm.failure(); err != nil {
		return err
	}
	blob, err := h.swarm.e.store.Open(h.swarm.digest)
	if errors.Is(err, oci.ErrNotFound) {
		return fmt.Errorf("open %s after its fetch: %w", h.swarm.digest, oci.ErrUnavailable) // it was evicted: it does exist
	}
	if err != nil {
		return err
	}
	r, err := blob.NewReader()
	if err != nil {
		_ = blob.Close()
		return err
	}
	h.reader, h.write = readerAndBlob{r, blob}, r.WriteRange
	return nil
}

// readerAndBlob closes a reader and the blob that it reads.
type readerAndBlob struct {
	r *blobstore.Reader
	b *blobstore.Blob
}

// Close implements io.Closer.
func (c readerAndBlob) Close() error { return errors.Join(c.r.Close(), c.b.Close()) }

// Close releases the blob. The fetch goes on for Config.Linger. Close may be called twice.
func (h *Handle) Close() error {
	var err error
	h.once.Do(func() {
		if h.reader != nil {
			err = h.reader.Close()
		}
		h.swarm.addUser(-1)
	})
	return err
}

// Done blocks until the blob is whole on this node, or returns the error of the fetch.
func (h *Handle) Done(ctx context.Context) error { return h.swarm.await(ctx, h.swarm.whole) }

// Stored is like Done, but also waits until the store has taken or refused the blob.
func (h *Handle) Stored(ctx context.Context) error { return h.swarm.await(ctx, h.swarm.stored) }

// await blocks until step is closed. When the swarm ends before, it returns the reason.
func (s *blobSwarm) await(ctx context.Context, step <-chan struct{}) error {
	defer progress.From(ctx).Follow(s.meter())()
	select {
	case <-step:
		return nil
	case <-ctx.Done():
		return s.explain(ctx, context.Cause(ctx))
	case <-s.ended:
	}
	select {
	case <-step:
		return nil
	default:
	}
	if err := s.failure(); err != nil {
		return s.explain(ctx, err)
	}
	return fmt.Errorf("fetch of %s ended: %w", s.digest, oci.ErrUnavailable)
}

var errBrokenOff = oci.FarmError("the download broke off inside the farm")

func silentError(m member.Member) error {
	return oci.FarmError("the node " + m.Label() + " sends nothing")
}

// withCulprit adds an oci.FarmError to the error of a wait that was given up because the blob does not move. It adds none when the
// blob waits for the upstream, or when the client has left.
func (s *blobSwarm) withCulprit(ctx context.Context, err error) error {
	if !errors.Is(context.Cause(ctx), oci.ErrUnavailable) {
		return err
	}
	if s.e.store.Hangs() {
		return fmt.Errorf("%w: %w", oci.FarmError("the disk of this host hangs"), err)
	}
	owner, isRegistered := s.e.members.Lookup(s.route.owner())
	x := s.current()
	upstreamIsDone := x != nil && x.list.Known() == x.list.Count()
	upstreamIsAsked := time.Since(s.meter().Report().Open) < 4*heartbeat
	if !isRegistered || (upstreamIsAsked && !upstreamIsDone) {
		return err
	}
	return fmt.Errorf("%w: %w", silentError(owner), err)
}

// explain converts an error of the swarm into one for the client: errors that are only about this node or the network become
// oci.ErrUnavailable. When a reader only knows that its partial blob is gone, it gets the reason. When ctx has ended, see
// withCulprit.
func (s *blobSwarm) explain(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return s.withCulprit(ctx, err)
	}
	isGone := func(err error) bool {
		return errors.Is(err, blobstore.ErrDropped) || errors.Is(err, blobstore.ErrClosed)
	}
	if isGone(err) {
		switch cause := s.failure(); {
		case cause != nil:
			err = cause
		case errors.Is(err, blobstore.ErrDropped):
			return fmt.Errorf("fetch %s: %w", s.digest, errOtherList)
		}
	}
	_, lost := errors.AsType[*tracker.LostError](err)
	_, moved := errors.AsType[*tracker.MovedError](err)
	_, retry := errors.AsType[*tracker.RetryError](err)
	switch {
	case isGone(err), lost, moved, retry, errors.Is(err, errAbandoned), errors.Is(err, ErrStopped):
		return fmt.Errorf("fetch %s: %w: %w", s.digest, errBrokenOff, err)
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("fetch %s: %w: %v", s.digest, oci.ErrUnavailable, err) //nolint:errorlint // the fetch's context, not the client's
	}
	return err
}
