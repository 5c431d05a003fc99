package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Handle lets one client read a blob while it is being fetched, or after that. Only Close may be called by another goroutine.
type Handle struct {
	swarm  *blobSwarm
	want   Want
	reader io.Closer
	write  func(ctx context.Context, w io.Writer, off, n int64) error // nil until a reader is open
	size   int64                                                      // that the client was told; 0 before
	once   sync.Once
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

// Size blocks until the blob's size is known and returns it in bytes. It fails when the fetch fails.
func (h *Handle) Size(ctx context.Context) (int64, error) {
	if err := h.swarm.await(ctx, h.swarm.listed); err != nil {
		return 0, err
	}
	list, _ := h.swarm.content.get()
	h.size = list.Size()
	return h.size, nil
}

// Repository returns the repository through which the blob is fetched. It may be another client's.
func (h *Handle) Repository() oci.Repository { return h.swarm.repository() }

// Complete reports whether the whole blob is on this node.
func (h *Handle) Complete() bool { return h.swarm.isWhole() }

// Confirmed reports whether the fetch has shown that the client's repository has the blob. It blocks until the upstream or
// another node has sent something of the blob. It returns false when the blob came through another repository, from the
// disk, or from an owner that is not trusted: the caller must then find out by other means. It fails when the fetch fails.
func (h *Handle) Confirmed(ctx context.Context) (bool, error) {
	s := h.swarm
	if _, ok := s.confirmedFor(h.want.Repository); ok {
		return true, nil
	}
	select {
	case <-s.answered:
	case <-s.whole:
	case <-s.ended:
	case <-ctx.Done():
	}
	if _, ok := s.confirmedFor(h.want.Repository); ok {
		return true, nil
	}
	return false, s.await(ctx, s.listed)
}

// ConfirmedBy returns the trusted node whose word made Confirmed return true. It returns none when the upstream or the catalog
// has told this node itself.
func (h *Handle) ConfirmedBy() []string {
	if by, _ := h.swarm.confirmedFor(h.want.Repository); by != "" {
		return []string{by}
	}
	return nil
}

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

// Ready blocks until the byte at off can be read by a client that gets all bytes from there on. It fails when the fetch fails.
// When a node has lied, it starts the fetch again first.
func (h *Handle) Ready(ctx context.Context, off int64) error {
	return h.ReadyPart(ctx, off, math.MaxInt64-off)
}

// ReadyPart is Ready for a client that gets only the n bytes from off, see WriteRange.
func (h *Handle) ReadyPart(ctx context.Context, off, n int64) error {
	for try := 0; ; try++ {
		_, err := h.readyPart(ctx, off, n)
		if !h.retry(err, try) {
			return err
		}
	}
}

// readyPart blocks until the byte at off can be sent to a client that gets only the n bytes from there. If these end before the
// last piece, the client would not notice a wrong digest. So it gets only bytes that no ordinary member can have forged:
// trusted nodes have computed their midstates, or the whole digest is verified. unproven is true when the digest cannot be verified,
// because no node has the last piece any more: the caller must then read the byte from the upstream. readyPart fails like ready.
func (h *Handle) readyPart(ctx context.Context, off, n int64) (unproven bool, err error) {
	if _, err := h.ready(ctx, off); err != nil {
		return false, err
	}
	x := h.swarm.current()
	if !endsEarly(x.list, off, n) || h.swarm.isWhole() || off/x.list.PieceSize() < int64(x.trustedPieces()) {
		return false, nil
	}
	return h.ready(ctx, x.list.Size()-1) // the last byte cannot be read before the digest is verified
}

// endsEarly reports whether the n bytes from off end before the last piece.
func endsEarly(list *piece.List, off, n int64) bool {
	last, _ := list.Bounds(list.Count() - 1)
	return n <= last-off
}

// ready blocks until the byte at off can be read, or until no node has its piece any more: then gone is true. It fails when the
// fetch fails, when the blob has another size than the client was told, and when ctx ends. It starts no new fetch after an error.
func (h *Handle) ready(ctx context.Context, off int64) (gone bool, err error) {
	s := h.swarm
	if err := s.await(ctx, s.listed); err != nil {
		return false, err
	}
	x, whole := s.current(), s.isWhole()
	_, data := s.content.get()
	if !whole {
		x.setWanted(off)
	}
	if err := h.checkSize(x.list.Size()); err != nil {
		return false, err
	}
	switch {
	case whole:
		return false, nil
	case data.partial == nil, off >= x.list.Size(): // only the digest proves that the blob ends before off
		return false, s.await(ctx, s.whole)
	}
	_, err = data.partial.Readable(ctx, off)
	if _, gone := errors.AsType[*blobstore.GoneError](err); gone {
		return true, nil
	}
	return false, s.explain(ctx, err)
}

// checkSize fails when the client was told another size of the blob before.
func (h *Handle) checkSize(size int64) error {
	if h.size > 0 && size != h.size {
		return fmt.Errorf("%s has %d bytes and not %d as was said before: %w", h.swarm.digest, size, h.size, oci.ErrUnavailable)
	}
	return nil
}

// WriteRange writes n bytes from off to w as they arrive. w gets an *os.File when it can read from one, so that sendfile can
// be used. The last piece is not written before the whole digest is proven. If the n bytes end before the last piece, the same
// holds for each piece that an ordinary member can have forged. WriteRange fails when the fetch or a write fails. When a node
// has lied and nothing has been written yet, it starts the fetch again.
func (h *Handle) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	for try := 0; ; try++ {
		written, err := h.writeRange(ctx, w, off, n)
		if written > 0 || !h.retry(err, try) {
			return err
		}
	}
}

// maxRetries is how often a Handle starts a fetch again.
const maxRetries = 2

// retry reports whether the operation that failed with err may succeed now, and prepares that. try is how often it was
// repeated already, at most maxRetries. After errOtherList it closes the reader. After a tracker.FalseError it also moves the
// handle to a new swarm. For nil and all other errors it returns false.
func (h *Handle) retry(err error, try int) bool {
	if try >= maxRetries || err == nil {
		return false
	}
	if errors.Is(err, errOtherList) {
		h.closeReader()
		h.swarm.content.files.RLock() // until the new list is in place
		defer h.swarm.content.files.RUnlock()
		return true
	}
	if _, lied := errors.AsType[*tracker.FalseError](err); !lied {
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

// writeRange writes n bytes from off to w as they arrive. It reads bytes that no node has in memory any more from the
// upstream. written is more than 0 as soon as w may have got a byte: the caller must not start again then. It fails when the
// fetch or a write fails, or when ctx ends.
func (h *Handle) writeRange(ctx context.Context, w io.Writer, off, n int64) (written int64, err error) {
	if _, err := h.readyPart(ctx, off, n); err != nil {
		return 0, err
	}
	if err := h.openReader(); err != nil {
		return 0, err
	}
	x := h.swarm.current()
	step := piecesPerStep * x.list.PieceSize()
	early := endsEarly(x.list, off, n)
	if early || x.peers.Download.Rate() > 0 { // under a limit, each of the few requests must serve the client
		step = x.list.PieceSize()
	}
	for n > written {
		at := off + written
		m := n - written
		unproven := false
		if early { // also for the first piece: the list may have changed before the reader was open
			if unproven, err = h.readyPart(ctx, at, m); err != nil {
				return written, err
			}
		}
		if !h.swarm.isWhole() {
			x.setWanted(at)
			m = min(m, step-at%step)
		}
		if unproven {
			err = &blobstore.GoneError{Offset: at}
		} else {
			err = h.write(ctx, w, at, m)
		}
		if gone, ok := errors.AsType[*blobstore.GoneError](err); ok {
			at, err = h.swarm.readAlone(ctx, x, h.want, w, gone.Offset, off+n)
			m = at - off - written
		}
		if err != nil {
			return max(written, 1), h.swarm.explain(ctx, err)
		}
		written += m
	}
	return written, nil
}

// openReader opens a reader of the blob's data: in memory, whole, or partial. It does nothing when one is open. It fails
// when the blob has another size than the client was told, and when its data cannot be opened.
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

// openStored opens the whole blob that an ended swarm has left in the store. It fails with the swarm's error if the fetch
// has failed, and with oci.ErrUnavailable when the blob was evicted meanwhile.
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

// Done blocks until the blob is whole on this node. It fails when the fetch fails.
func (h *Handle) Done(ctx context.Context) error { return h.swarm.await(ctx, h.swarm.whole) }

// Stored blocks until the blob is whole, and the store has taken or refused it. It fails when the fetch fails.
func (h *Handle) Stored(ctx context.Context) error { return h.swarm.await(ctx, h.swarm.stored) }

// await blocks until step is closed. It fails when ctx ends. It also fails when the swarm ends before step: with the
// reason, or with oci.ErrUnavailable if there is none.
func (s *blobSwarm) await(ctx context.Context, step <-chan struct{}) error {
	select {
	case <-step:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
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

// explain converts an error of the swarm into one for the client: errors that are only about this node or the network become
// oci.ErrUnavailable. When a reader only knows that its partial blob is gone, it gets the reason. The error of a client that
// has left itself stays as it is.
func (s *blobSwarm) explain(ctx context.Context, err error) error {
	if err == nil || ctx.Err() != nil {
		return err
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
		return fmt.Errorf("fetch %s: %w: %w", s.digest, oci.ErrUnavailable, err)
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("fetch %s: %w: %v", s.digest, oci.ErrUnavailable, err) //nolint:errorlint // the fetch's context, not the client's
	}
	return err
}
