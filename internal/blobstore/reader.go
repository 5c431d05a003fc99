package blobstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

// copyStep is how many bytes are passed to the kernel before the context is checked again.
const copyStep = 64 << 20

// checkAhead is how many pieces are verified at most while the pieces before them are sent.
const checkAhead = 8

// A Reader reads a whole blob for one client, with its own file offset. It is not safe for concurrent use, and the
// caller must close it.
type Reader struct {
	blob *Blob
	file *os.File
}

// Size returns the blob's size in bytes.
func (r *Reader) Size() int64 { return r.blob.size }

// Ready blocks until the piece with the byte at off is verified. The error is an *oci.MismatchError when the piece is
// corrupt.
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

// verification returns the check of the whole blob that all its readers share.
func (r *Reader) verification() *verification {
	return r.blob.blobs.checker.verificationOf(r.blob.entry)
}

// WriteRange writes n bytes of the blob, starting at offset off, to w. It sends verified bytes with io.Copy, so that a
// w with ReadFrom (an http.ResponseWriter, a TCP connection) uses sendfile. It verifies other bytes while it sends. A
// read from offset 0 gets the last piece only after all others were verified.
//
// If a piece is corrupt, WriteRange sends none of it and returns an *oci.MismatchError, and the blob becomes a partial
// blob without that piece.
//
// If the piece list was lost, corruption is detected only at the last piece, when wrong bytes may already have been
// sent. The blob is then deleted.
func (r *Reader) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	if off < 0 || n < 0 || off+n > r.blob.size {
		return fmt.Errorf("read blob %s: %d bytes at offset %d are out of range for size %d",
			r.blob.Digest(), n, off, r.blob.size)
	}
	var err error
	if r.blob.Checked() {
		err = copyRange(ctx, w, r.file, off, n)
	} else {
		err = r.writeVerifying(ctx, w, off, n)
	}
	if err == nil {
		return nil
	}
	if fileFailed(err) {
		r.blob.blobs.checker.distrust(r.blob.entry)
	}
	return fmt.Errorf("read blob %s: %w", r.blob.Digest(), err)
}

// writeVerifying writes n bytes from off to w, and verifies the next pieces in parallel. It starts with one piece, so
// that the first byte comes early.
func (r *Reader) writeVerifying(ctx context.Context, w io.Writer, off, n int64) error {
	v := r.verification()
	if n == 0 {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	size, end, fromStart := v.list.PieceSize(), off+n, off == 0
	check := func(first, last int) <-chan error {
		done := make(chan error, 1)
		go func() {
			if err := v.checkRange(ctx, r.file, first, last); err != nil || !fromStart || last < v.list.Count()-1 {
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
		first, last, off = last+1, next, sendTo
	}
}

// Close closes the reader's file.
func (r *Reader) Close() error { return r.file.Close() }

// copyRange copies n bytes of f from off to w. It passes the *os.File itself to w, which sendfile needs.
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

// fileFailed reports whether the error of a copy from a file to a client came from the file.
func fileFailed(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.ESTALE) || errors.Is(err, disk.ErrDamaged) ||
		errors.Is(err, io.ErrUnexpectedEOF)
}
