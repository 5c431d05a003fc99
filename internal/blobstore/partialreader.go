package blobstore

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

// A PartialReader reads a blob for one client while the blob arrives, with a file offset of its own. It stays usable
// after Commit and eviction. It belongs to one goroutine. Close it.
type PartialReader struct {
	partial *Partial
	file    *os.File  // nil when the blob has no file
	at      *position // nil while nothing is being read
	close   sync.Once
}

// OpenReader returns a reader for one client. The Partial stays open until the caller closes the reader.
func (p *Partial) OpenReader() (*PartialReader, error) {
	r := &PartialReader{partial: p}
	if p.file != nil {
		f, err := disk.Reopen(p.file)
		if err != nil {
			return nil, fmt.Errorf("read partial blob %s: %w", p.list.Digest(), err)
		}
		r.file = f
	}
	p.store.mu.Lock()
	p.users++
	p.store.mu.Unlock()
	return r, nil
}

// Size returns the blob's size in bytes.
func (r *PartialReader) Size() int64 { return r.partial.Size() }

// Partial returns the blob that r reads.
func (r *PartialReader) Partial() *Partial { return r.partial }

// Ready blocks until the byte at off can be sent. The error is that of ctx, or of Partial.Fail or Drop, or a *GoneError when
// Partial.GiveUp was called for the piece.
func (r *PartialReader) Ready(ctx context.Context, off int64) error {
	r.start(off)
	_, err := r.partial.waitReadable(ctx, off, false)
	r.partial.moveReader(r.at, off, false)
	return err
}

// WriteRange writes n bytes from off to w as they become readable. The last piece follows only when all pieces are
// verified. Bytes on disk go by io.Copy from the file, so that a w with ReadFrom uses sendfile. When the blob fails, so
// does WriteRange, and the last piece is not sent. A *GoneError says from where on another source must be used.
func (r *PartialReader) WriteRange(ctx context.Context, w io.Writer, off, n int64) (err error) {
	p := r.partial
	if off < 0 || n < 0 || off+n > r.Size() {
		return fmt.Errorf("read partial blob %s: %d bytes at %d of %d", p.list.Digest(), n, off, r.Size())
	}
	if n == 0 && r.Size() > 0 {
		return nil
	}
	r.start(off)
	defer func() { // until the next call, the pieces that follow stay in memory
		if err != nil || off == r.Size() {
			r.stop()
		}
	}()
	for end := off + n; ; {
		readable, err := p.waitReadable(ctx, off, false)
		if err != nil {
			return fmt.Errorf("read partial blob %s: %w", p.list.Digest(), err)
		}
		p.moveReader(r.at, off, false)
		off, err = r.send(ctx, w, off, min(readable, end))
		if err != nil {
			return fmt.Errorf("read partial blob %s: %w", p.list.Digest(), err)
		}
		p.moveReader(r.at, off, off < end)
		if off == end {
			return nil
		}
	}
}

// send writes some of the bytes from off up to end to w, and returns the offset after them. It returns off and no error when
// the piece is no longer in memory; the caller then waits until it has arrived again.
func (r *PartialReader) send(ctx context.Context, w io.Writer, off, end int64) (int64, error) {
	if off == end {
		return off, nil
	}
	kept, diskEnd := r.partial.locate(off, end)
	if kept != nil {
		n, err := w.Write(kept[:min(int64(len(kept)), end-off)])
		return off + int64(n), err
	}
	end = min(diskEnd, off+copyStep)
	if end == off || r.file == nil {
		return off, nil
	}
	if err := copyRange(ctx, w, r.file, off, end-off); err != nil {
		if fileFailed(err) {
			r.partial.distrust(off, end)
		}
		return off, err
	}
	return end, nil
}

// start records that the bytes from off on are needed from now on.
func (r *PartialReader) start(off int64) {
	r.stop()
	r.at = r.partial.addReader(off)
}

// stop records that r needs no bytes now.
func (r *PartialReader) stop() {
	if r.at != nil {
		r.partial.removeReader(r.at)
		r.at = nil
	}
}

// Close closes the reader's file, and closes the Partial for this reader. It may be called twice. It returns the error
// of closing the file.
func (r *PartialReader) Close() error {
	var err error
	r.close.Do(func() {
		r.stop()
		if r.file != nil {
			err = r.file.Close()
		}
		r.partial.Close()
	})
	return err
}

// locate finds the bytes from off on. If their piece is in memory, it returns the rest of that piece. Otherwise it returns the
// offset up to which they are in the file, at most end. diskEnd equals off when the file does not have them.
func (p *Partial) locate(off, end int64) (inMemory []byte, diskEnd int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if kept := p.window.at(off); kept != nil {
		return kept, off
	}
	i := int(off / p.list.PieceSize())
	if p.whole || p.set.verified.Has(i) {
		return nil, p.window.diskEnd(off, end)
	}
	return nil, off
}

// distrust marks the pieces that contain the bytes from off up to end as not verified, so that they are verified again before
// their next use. It is called after sendfile has failed, which does not say which piece is bad. If the blob is whole by now,
// all of it is verified again.
func (p *Partial) distrust(off, end int64) {
	if e, err := p.store.blobs.find(p.list.Digest()); err == nil {
		p.store.blobs.checker.distrust(e)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.whole {
		return
	}
	for i := int(off / p.list.PieceSize()); i <= int((end-1)/p.list.PieceSize()); i++ {
		if p.window.pieces[i] == nil && p.set.distrust(i) {
			p.set.proven.Clear(i)
		}
	}
	p.notify()
}
