package upload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// bufferSize is the size of each of the two buffers used by Append.
	bufferSize = 512 << 10
	// flushStep is the number of bytes written between asynchronous writebacks. Writing back early keeps the final sync
	// short.
	flushStep = 8 << 20
	// The upload size is not known in advance, so disk space is reserved in increasing steps.
	minReserve, maxReserve = 1 << 20, 16 << 20
)

// An Upload is a blob being received from a client or a peer. Its size and digest are unknown until it is complete. For
// a client upload, the data from every completed Append survives a restart. Only the Offset method is safe for
// concurrent use.
type Upload struct {
	store   *Store
	session *session
	file    *os.File
	repo    oci.Repository
	created time.Time

	builder  *piece.ListBuilder // hashes the data received so far
	offset   atomic.Int64
	synced   int64     // all bytes before this offset are on disk
	saved    int64     // the offset in the state file
	savedAt  time.Time // time of the last save attempt
	flushed  int64     // writeback was started for all bytes before this offset
	uncached int64     // all bytes before this offset were dropped from the page cache
	durable  bool      // save can skip syncing the directory
	closed   bool      // committed, cancelled or closed
	broken   error     // unrecoverable disk error; if set, the upload cannot continue
}

// ID returns the upload's ID, which is all that is needed to resume it.
func (u *Upload) ID() string { return u.session.id }

// Repository returns the repository that the blob is pushed to.
func (u *Upload) Repository() oci.Repository { return u.repo }

// Offset returns the number of bytes received. It may be called concurrently with other methods.
func (u *Upload) Offset() int64 { return u.offset.Load() }

// Digest returns the digest of the data received so far, using the upload's algorithm.
func (u *Upload) Digest() oci.Digest { return u.builder.Digest() }

// usable returns an error if the upload is closed or has failed permanently.
func (u *Upload) usable() error {
	if u.closed {
		return ErrClosed
	}
	return u.broken
}

func (u *Upload) wrap(action string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s upload %s: %w", action, u.ID(), err)
}

// Append appends data from r until EOF and returns the number of bytes stored and synced. If the data exceeds a size
// limit or the available space, Append cancels the upload, because clients abandon it and it would keep the disk full.
// After any other error, the upload can continue at Offset.
//
// Append returns oci.ErrTooLarge if the upload exceeds Config.MaxBytes, and disk.ErrNotStored if the write fails. If
// too many appends are already running, it waits up to ten seconds for one to finish before returning ErrTooMany.
func (u *Upload) Append(ctx context.Context, r io.Reader) (int64, error) {
	return u.appendThen(ctx, r, u.save)
}

// AppendLast is like Append, for a caller that calls Commit next. It syncs the data, but leaves it to Close to update
// the state file, which a successful Commit would only delete. After a crash before either, the upload resumes at an
// earlier offset, so the caller must not acknowledge the data until then.
func (u *Upload) AppendLast(ctx context.Context, r io.Reader) (int64, error) {
	return u.appendThen(ctx, r, u.sync)
}

// appendThen implements Append. It calls persist for the data that has arrived, even if r fails.
func (u *Upload) appendThen(ctx context.Context, r io.Reader, persist func() error) (int64, error) {
	if err := u.usable(); err != nil {
		return 0, u.wrap("append to", err)
	}

	if err := u.store.beginAppend(ctx); err != nil {
		return 0, u.wrap("append to", err)
	}
	defer u.store.endAppend()

	u.store.setDigest(u.session, oci.Digest{}) // clear any digest left by a failed Commit
	begin := u.Offset()
	err := u.copyFrom(ctx, r)
	if !doesNotFit(err) {
		err = errors.Join(err, persist())
	}
	if doesNotFit(err) {
		return 0, errors.Join(u.wrap("append to", err), u.Cancel())
	}

	u.store.setSize(u.session, u.Offset(), u.Offset())
	return max(0, u.Offset()-begin), u.wrap("append to", err)
}

func doesNotFit(err error) bool { return IsFull(err) || errors.Is(err, oci.ErrTooLarge) }

// IsFull reports whether an upload failed with err because there is no room for hosted data.
func IsFull(err error) bool {
	_, isUnreserved := errors.AsType[reserveError](err)
	return isUnreserved || disk.Full(err)
}

// copyFrom appends data from r until EOF, hashing it concurrently and saving the state periodically.
func (u *Upload) copyFrom(ctx context.Context, r io.Reader) error {
	h := u.startHashing()
	defer h.stop()

	for {
		buf := <-h.free
		n, readErr := u.fill(ctx, r, buf)
		if err := u.write(buf[:n]); err != nil {
			return err
		}
		h.work <- buf[:n]

		if readErr == io.EOF {
			return nil
		}
		if readErr != nil {
			return readErr
		}

		if time.Since(u.savedAt) >= u.store.cfg.SyncInterval {
			h.wait() // the saved hash state must cover all data written so far
			if err := u.save(); err != nil {
				return err
			}
		}
	}
}

// fill coalesces small reads from r until buf is full or a sync interval has passed. The first n bytes are valid even
// on error. If the upload exceeds Config.MaxBytes, fill discards the excess and returns oci.ErrTooLarge.
func (u *Upload) fill(ctx context.Context, r io.Reader, buf []byte) (n int, err error) {
	allowed := int64(len(buf))
	limit := u.store.cfg.MaxBytes
	if limit > 0 {
		allowed = min(allowed, limit-u.Offset()+1) // read one extra byte to detect an oversized upload
	}

	begin := time.Now()
	for err == nil && int64(n) < allowed && time.Since(begin) < u.store.cfg.SyncInterval {
		if err = ctx.Err(); err != nil {
			break
		}

		var k int
		k, err = r.Read(buf[n:allowed])
		n += k
	}

	if limit > 0 && u.Offset()+int64(n) > limit {
		return int(limit - u.Offset()), fmt.Errorf("%w: the limit is %d bytes", oci.ErrTooLarge, limit)
	}
	return n, err
}

// write appends parts to the upload's file and advances Offset, without syncing. If the data cannot be written, it
// returns disk.ErrNotStored and leaves Offset unchanged.
//
// For a peer upload, write also waits for older data to reach the disk. If that fails, it returns disk.ErrNotStored
// with Offset already advanced, and the upload cannot continue.
func (u *Upload) write(parts ...[]byte) error {
	us := u.store
	off := u.Offset()
	n := disk.TotalSize(parts)
	if n == 0 {
		return nil
	}

	err := u.reserve(off + n)
	if err == nil {
		err = us.dir.WriteAt(u.file, off, parts...)
		if err != nil && (us.space.ReclaimIfFull(err, oci.Digest{}) || us.space.FreeHostedIfFull(err, n)) {
			err = us.dir.WriteAt(u.file, off, parts...)
		}
	}
	if err != nil {
		us.alarm("cannot store an upload", err)
		return fmt.Errorf("%w: %w", disk.ErrNotStored, err)
	}

	off += n
	u.offset.Store(off)
	us.setSize(u.session, off, max(off, u.session.reserved))

	if off-u.flushed < flushStep {
		return nil
	}

	disk.StartWriting(u.file, u.flushed, off-u.flushed)
	u.flushed = off
	if u.session.fromPeer {
		return u.freePageCache()
	}
	return nil
}

// reserve reserves enough disk space for the file to grow to the given size, plus headroom if available. It may evict
// cached blobs. It deletes idle uploads only if the file would not fit otherwise, never for headroom.
func (u *Upload) reserve(end int64) error {
	us := u.store
	have := u.session.reserved
	if end <= have {
		return nil
	}

	need := max(end-have, min(maxReserve, max(minReserve, end/4)))
	release, err := us.space.ReserveHosted(need)
	if err != nil {
		need = end - have
		release, err = us.Reserve(need)
	}
	if err != nil {
		return err
	}

	us.setSize(u.session, u.Offset(), have+need)
	release()
	return nil
}

// A hasher hashes the buffers of an Append call in order, in a background goroutine.
type hasher struct {
	free, work chan []byte // buffers to fill, and buffers to hash
	done       chan struct{}
}

// startHashing starts a goroutine that hashes the buffers of one Append. The caller must call stop.
func (u *Upload) startHashing() *hasher {
	h := &hasher{free: make(chan []byte, 2), work: make(chan []byte, 2), done: make(chan struct{})}
	for range cap(h.free) {
		buf, _ := u.store.buffers.Get().(*[]byte)
		if buf == nil {
			fresh := make([]byte, bufferSize)
			buf = &fresh
		}
		h.free <- *buf
	}

	go func() {
		defer close(h.done)
		for data := range h.work {
			_, _ = u.builder.Write(data)
			h.free <- data[:cap(data)]
		}

		for range len(h.free) {
			buf := <-h.free
			u.store.buffers.Put(&buf)
		}
	}()

	return h
}

// wait blocks until all queued buffers are hashed.
func (h *hasher) wait() {
	a, b := <-h.free, <-h.free
	h.free <- a
	h.free <- b
}

// stop waits for the goroutine to hash the remaining buffers and exit.
func (h *hasher) stop() {
	close(h.work)
	<-h.done
}

// Cancel deletes the upload, even after an error. After Commit or Close it does nothing.
func (u *Upload) Cancel() error {
	if u.closed {
		return nil
	}
	u.closed = true
	err := u.file.Close()
	u.store.remove(u.session)
	return u.wrap("cancel", err)
}

// Close releases the upload so that it can be resumed. A peer upload is deleted instead. Close has no effect after
// Commit, Cancel or an earlier Close.
func (u *Upload) Close() error {
	if u.closed {
		return nil
	}
	if u.session.fromPeer {
		return u.Cancel()
	}

	var err error
	if u.broken == nil {
		err = u.save() // needed only after AppendLast
	}

	u.closed = true
	err = errors.Join(err, u.file.Close())
	u.store.release(u.session)
	return u.wrap("close", err)
}

// Commit completes the upload as the blob with digest d. It verifies the digest, syncs the file, and passes the piece
// list and file name to the move callback. The callback must rename the file to its final path, unless the blob already
// exists.
//
// Commit returns an *oci.MismatchError if the digest does not match. The upload remains usable after an error, unless
// it is a peer upload that failed to sync. After success, only Close may be called.
func (u *Upload) Commit(ctx context.Context, d oci.Digest, move func(l *piece.List, file string) error) error {
	if err := u.usable(); err != nil {
		return u.wrap("commit", err)
	}

	l, err := u.verify(ctx, d)
	if err != nil {
		return u.wrap("commit", err)
	}

	u.store.setDigest(u.session, d)
	if err := u.sync(); err != nil {
		return u.wrap("commit", err)
	}

	if err := move(l, dataPath(u.ID())); err != nil {
		u.store.alarm("cannot commit an upload", err)
		return u.wrap("commit", fmt.Errorf("%w: %w", disk.ErrNotStored, err))
	}

	u.closed = true
	_ = u.file.Close() // the data is already synced
	u.store.remove(u.session)
	return nil
}

// verify checks that the upload has digest d, and returns its complete piece list. If the upload was hashed with a
// different algorithm than d uses, verify rereads the data from disk.
func (u *Upload) verify(ctx context.Context, d oci.Digest) (*piece.List, error) {
	builder := u.builder
	if d.Algorithm() != builder.Algorithm() {
		var err error
		if builder, err = u.rehash(ctx, d.Algorithm()); err != nil {
			return nil, err
		}
	}

	if builder.Digest() != d {
		return nil, &oci.MismatchError{Digest: d, Piece: -1}
	}

	l, err := builder.List(u.store.cfg.Issuer)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", oci.ErrTooLarge, err)
	}
	return l, nil
}

func (u *Upload) rehash(ctx context.Context, algorithm string) (*piece.ListBuilder, error) {
	builder := piece.NewListBuilder(algorithm)
	buf := make([]byte, bufferSize)
	for builder.Size() < u.Offset() {
		if err := ctx.Err(); err != nil {
			return nil, err
		}

		part := buf[:min(int64(len(buf)), u.Offset()-builder.Size())]
		if err := u.store.dir.ReadAt(u.file, part, builder.Size()); err != nil && !errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("reread the uploaded data: %w", err)
		}
		_, _ = builder.Write(part)
	}

	return builder, nil
}
