package blobstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// copyStep is the maximum number of bytes copied between checks for cancellation.
const copyStep = 64 << 20

// checkAhead is the maximum number of pieces verified ahead of the data being sent.
const checkAhead = 8

// A Reader reads a committed blob for one client, with its own file offset. It is not safe for concurrent use, and the
// caller must close it.
type Reader struct {
	blob *Blob
	file *os.File
}

// Size returns the blob's size in bytes.
func (r *Reader) Size() int64 { return r.blob.size }

// Ready blocks until the piece containing off is verified. It returns an *oci.MismatchError if the piece is corrupt.
func (r *Reader) Ready(ctx context.Context, off int64) error {
	if r.blob.Checked() || r.blob.size == 0 {
		return nil
	}
	v := r.verification()
	i := min(int(off/v.list.PieceSize()), v.list.Count()-1)
	if i == v.list.Count()-1 && off == 0 {
		return v.checkAll(ctx, r.file)
	}
	return v.check(ctx, r.file, i)
}

// Recheck checks the pieces that start within the n bytes at off, even if the blob is verified. It returns an
// *oci.MismatchError if a piece is corrupt.
func (r *Reader) Recheck(ctx context.Context, off, n int64) error {
	v := r.verification()
	size := v.list.PieceSize()
	for i := (off + size - 1) / size; i*size < off+n; i++ {
		if err := v.recheckPiece(ctx, r.file, int(i)); err != nil {
			return err
		}
	}
	return nil
}

func (r *Reader) verification() *verification {
	return r.blob.blobs.checker.verificationOf(r.blob.entry)
}

// WriteRange writes n bytes starting at off to w. It checks the data just before sending it, even if the blob is
// verified: an engine that receives a damaged layer may fall back to the upstream and get a different version. If w
// implements io.ReaderFrom, the copy can use sendfile. When off is 0, the last piece is withheld until all others are
// verified.
//
// WriteRange stops before a corrupt piece and returns an *oci.MismatchError. The blob then becomes a partial blob
// without that piece, or is quarantined if it is hosted.
//
// If the index has lost the blob's piece list, corruption is detected only at the last piece, so corrupt data may
// already have been sent. The corrupt piece cannot be identified, so the entire blob is deleted or quarantined.
func (r *Reader) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	if off < 0 || n < 0 || off+n > r.blob.size {
		return fmt.Errorf("read blob %s: %d bytes at offset %d are out of range for size %d",
			r.blob.Digest(), n, off, r.blob.size)
	}

	err := r.writeVerifying(ctx, w, off, n)
	if err == nil {
		return nil
	}

	if _, corrupt := errors.AsType[*oci.MismatchError](err); corrupt || fileFailed(err) {
		r.blob.blobs.checker.markUnverified(r.blob.entry)
	}
	return fmt.Errorf("read blob %s: %w", r.blob.Digest(), err)
}

// writeVerifying writes n bytes starting at off to w. It verifies pieces in batches, checking the next batch while it
// sends the current one. The first batch is a single piece, to minimize the time to first byte.
func (r *Reader) writeVerifying(ctx context.Context, w io.Writer, off, n int64) error {
	v := r.verification()
	if n == 0 {
		return nil
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	size := v.list.PieceSize()
	start, end := off, off+n
	recheck := func(ctx context.Context, f *os.File, i int) error { return v.recheck(ctx, f, i, start, end) }
	check := func(first, last int) <-chan error {
		done := make(chan error, 1)
		go func() {
			err := v.checkRange(ctx, r.file, first, last, recheck)
			if err != nil || start > 0 || last < v.list.Count()-1 {
				done <- err
				return
			}
			done <- v.checkAll(ctx, r.file)
		}()
		return done
	}

	first, final := int(off/size), int((end-1)/size)
	last := first
	done := check(first, last)
	for {
		if err := <-done; err != nil {
			return err
		}

		sendTo := min(int64(last+1)*size, end)
		if last == final {
			return copyRange(ctx, w, r.file, off, sendTo-off)
		}

		next := min(last+min(2*(last-first+1), checkAhead), final)
		done = check(last+1, next)
		if err := copyRange(ctx, w, r.file, off, sendTo-off); err != nil {
			cancel()
			<-done
			return err
		}

		first = last + 1
		last = next
		off = sendTo
	}
}

// Close closes the reader's file.
func (r *Reader) Close() error { return r.file.Close() }

// copyRange copies n bytes of f, starting at off, to w. It does not wrap f in a custom reader, because that would
// prevent the use of sendfile.
func copyRange(ctx context.Context, w io.Writer, f *os.File, off, n int64) error {
	if _, err := f.Seek(off, io.SeekStart); err != nil {
		return err
	}

	for n > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}

		step := min(n, copyStep)
		copied, err := io.CopyN(w, f, step)
		if err == io.EOF {
			err = fmt.Errorf("%d bytes missing at offset %d: %w", n-copied, off+copied, io.ErrUnexpectedEOF)
		}
		if err != nil {
			return err
		}

		n -= copied
		off += copied
	}

	return nil
}

// fileFailed reports whether a copy error was caused by the file rather than the client.
func fileFailed(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.ESTALE) || errors.Is(err, disk.ErrDamaged) ||
		errors.Is(err, io.ErrUnexpectedEOF)
}
