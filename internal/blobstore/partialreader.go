package blobstore

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

// A PartialReader reads a blob during its download, using an independent file offset. It remains usable after Commit
// and eviction. It is not safe for concurrent use, and the caller must close it.
type PartialReader struct {
	partial *Partial
	file    *os.File
	next    int64 // offset of the next byte to send
	close   sync.Once
}

// OpenReader returns a reader for one client. The Partial stays open until the caller closes the reader.
func (p *Partial) OpenReader() (*PartialReader, error) {
	f, err := disk.Reopen(p.file)
	if err != nil {
		return nil, fmt.Errorf("read partial blob %s: %w", p.list.Digest(), err)
	}
	p.store.mu.Lock()
	p.refs++
	p.store.mu.Unlock()
	return &PartialReader{partial: p, file: f}, nil
}

// Size returns the blob's size in bytes.
func (r *PartialReader) Size() int64 { return r.partial.Size() }

// Offset returns the offset reached by the last WriteRange. It is unreliable after an I/O error.
func (r *PartialReader) Offset() int64 { return r.next }

// WriteRange writes n bytes starting at off to w, blocking until they have been downloaded. The last piece is withheld
// until all pieces are verified. If w implements io.ReaderFrom, the copy can use sendfile. WriteRange returns an error
// if the download is aborted.
func (r *PartialReader) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	p := r.partial
	if off < 0 || n < 0 || off+n > r.Size() {
		return fmt.Errorf("read partial blob %s: %d bytes at offset %d are out of range for size %d",
			p.list.Digest(), n, off, r.Size())
	}

	r.next = off
	if n == 0 && r.Size() > 0 {
		return nil
	}

	for {
		if err := r.writeNext(ctx, w, off+n); err != nil {
			return fmt.Errorf("read partial blob %s: %w", p.list.Digest(), err)
		}
		if r.next == off+n {
			return nil
		}
	}
}

// writeNext waits until r.next is readable, then writes the next available chunk, stopping at end.
func (r *PartialReader) writeNext(ctx context.Context, w io.Writer, end int64) error {
	readable, err := r.partial.Readable(ctx, r.next)
	if err != nil {
		return err
	}

	end = min(end, readable, r.next+copyStep)
	if err := copyRange(ctx, w, r.file, r.next, end-r.next); err != nil {
		if fileFailed(err) {
			r.partial.markUnverified(r.next, end)
		}
		return err
	}

	r.next = end
	return nil
}

// Close closes the reader's file and releases its reference to the Partial. It is idempotent.
func (r *PartialReader) Close() error {
	var err error
	r.close.Do(func() {
		err = r.file.Close()
		r.partial.Close()
	})
	return err
}

// markUnverified marks the pieces overlapping [off, end) for reverification. It is called after a sendfile error, which
// does not identify the bad piece. If the blob has since been committed, the entire blob is reverified.
func (p *Partial) markUnverified(off, end int64) {
	if e, err := p.store.blobs.find(p.list.Digest()); err == nil {
		p.store.blobs.checker.markUnverified(e)
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if p.committed {
		return
	}

	for i := int(off / p.list.PieceSize()); i <= int((end-1)/p.list.PieceSize()); i++ {
		p.set.markUnverified(i)
	}
	p.notify()
}
