package blobstore

import (
	"context"
	"fmt"
	"os"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Blob is an open handle to a committed blob. It remains readable even if the blob is deleted. It is safe for
// concurrent use, and the caller must close it.
type Blob struct {
	blobs *blobs
	entry *entry
	file  *os.File
	size  int64
	close sync.Once
}

// Digest returns the blob's digest.
func (b *Blob) Digest() oci.Digest { return b.entry.digest }

// Size returns the blob's size in bytes.
func (b *Blob) Size() int64 { return b.size }

// File returns the underlying file handle, which is not shared with other Blobs. The contents are unverified unless
// Checked reports true. Use a Reader to verify them while reading.
func (b *Blob) File() *os.File { return b.file }

// Checked reports whether all bytes were verified by this process within the scrub interval.
func (b *Blob) Checked() bool { return b.blobs.checker.verified(b.entry) }

// List returns the blob's complete piece list, or nil if it is missing from the index. Use EnsureList to recompute a
// missing list.
func (b *Blob) List() *piece.List { return b.blobs.checker.loadList(b.entry) }

// EnsureList returns the blob's complete piece list. If the list is missing from the index, EnsureList recomputes it by
// hashing the entire blob. If that reveals corruption, it deletes the blob and returns an *oci.MismatchError.
func (b *Blob) EnsureList(ctx context.Context) (*piece.List, error) {
	if l := b.List(); l != nil {
		return l, nil
	}
	if err := b.blobs.checker.verificationOf(b.entry).checkAll(ctx, b.file); err != nil {
		return nil, fmt.Errorf("list pieces of %s: %w", b.Digest(), err)
	}
	return b.List(), nil
}

// ReadPiece reads piece i into buf and returns its length, verifying the piece first if necessary. If the piece is
// corrupt on disk, the error is an *oci.MismatchError and the blob becomes a partial blob without that piece.
func (b *Blob) ReadPiece(ctx context.Context, i int, buf []byte) (int, error) {
	l, err := b.EnsureList(ctx)
	if err != nil {
		return 0, err
	}

	off, n := l.Bounds(i)
	if i < 0 || i >= l.Count() || int64(len(buf)) < n {
		return 0, fmt.Errorf("read piece %d of %s: invalid index or buffer size (%d bytes)", i, b.Digest(), len(buf))
	}

	v := b.blobs.checker.verificationOf(b.entry)
	if !b.Checked() {
		if err := v.check(ctx, b.file, i); err != nil {
			return 0, fmt.Errorf("read piece %d of %s: %w", i, b.Digest(), err)
		}
	}

	if err := b.blobs.dir.ReadAt(b.file, buf[:n], off); err != nil {
		b.blobs.checker.markUnverified(b.entry)
		return 0, fmt.Errorf("read piece %d of %s: %w", i, b.Digest(), err)
	}

	// The receiver would reject a damaged piece too, but this node would then keep offering its damaged copy.
	if !v.sums.matches(i, buf[:n]) {
		if err := v.recheckPiece(ctx, b.file, i); err != nil {
			return 0, fmt.Errorf("read piece %d of %s: %w", i, b.Digest(), err)
		}
	}
	return int(n), nil
}

// Reopen returns a new file handle with an independent offset, for use with sendfile. The caller must close it. If the
// blob is unverified or cannot be reopened, Reopen returns nil and the caller should use ReadPiece.
func (b *Blob) Reopen() *os.File {
	if !b.Checked() {
		return nil
	}
	f, _ := disk.Reopen(b.file)
	return f
}

// NewReader returns a Reader that remains usable after b is closed. The caller must close it.
func (b *Blob) NewReader() (*Reader, error) {
	f, err := disk.Reopen(b.file)
	if err != nil {
		return nil, fmt.Errorf("read blob %s: %w", b.Digest(), err)
	}
	return &Reader{blob: b, file: f}, nil
}

// Close closes the blob's file. It is idempotent.
func (b *Blob) Close() error {
	var err error
	b.close.Do(func() { err = b.file.Close() })
	return err
}
