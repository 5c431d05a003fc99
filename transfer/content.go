package transfer

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/transfer/exchange"
)

// content holds the local data and piece list of a blob. It implements exchange.Store.
type content struct {
	r         *resources
	digest    oci.Digest
	checkDisk func(error) error // called with the result of each write

	restored atomic.Pointer[piece.List] // see isRestored

	// files guards the open files and is held during I/O. Take the write lock to replace or close the files, and the
	// read lock for any other access. Acquire it before all other locks.
	files iolock.Mutex

	mu   sync.Mutex
	list *piece.List // nil until known
	data blobData
}

// blobData is the storage for a blob's pieces. At most one field is set.
type blobData struct {
	partial *blobstore.Partial
	blob    *blobstore.Blob
}

func (d blobData) close() {
	if d.partial != nil {
		d.partial.Close()
	}
	if d.blob != nil {
		_ = d.blob.Close()
	}
}

// isWhole reports whether d was opened from a committed blob rather than a partial one.
func (d blobData) isWhole() bool { return d.blob != nil }

func (d blobData) pieces(list *piece.List) *piece.Bitmap {
	switch {
	case d.isWhole():
		return piece.FullBitmap(list.Count())
	case d.partial != nil:
		return d.partial.Bitmap()
	}
	return piece.NewBitmap(list.Count())
}

// get returns the current piece list and data. Unless the caller holds c.files, the data may be closed concurrently.
func (c *content) get() (*piece.List, blobData) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.list, c.data
}

// isRestored reports whether list was saved by an interrupted download, on this node or a peer. The upstream may have
// sent corrupt data during that download, so no peer is blamed if the list is wrong.
func (c *content) isRestored(list *piece.List) bool { return c.restored.Load() == list }

// set replaces the piece list and data, and returns the old data for the caller to close. The caller must hold c.files
// for writing.
func (c *content) set(list *piece.List, data blobData) blobData {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.data
	c.list = list
	c.data = data
	return old
}

// close closes the files but keeps the piece list.
func (c *content) close() {
	c.files.Lock()
	defer c.files.Unlock()
	c.mu.Lock()
	data := c.data
	c.data = blobData{}
	c.mu.Unlock()
	data.close()
}

// ReadPiece returns piece i of list in a buffer that the caller must recycle. It returns exchange.ErrListReplaced if
// list has been replaced.
func (c *content) ReadPiece(ctx context.Context, list *piece.List, i int) (*[]byte, error) {
	c.files.RLock()
	defer c.files.RUnlock()
	current, data := c.get()
	if current != list {
		return nil, fmt.Errorf("read piece %d of %s: %w", i, c.digest, exchange.ErrListReplaced)
	}

	_, n := list.Bounds(i)
	buf := c.r.buffers.Get(n)
	var err error
	switch {
	case data.blob != nil:
		_, err = data.blob.ReadPiece(ctx, i, *buf)
	case data.partial != nil:
		_, err = data.partial.ReadPiece(i, *buf)
	default:
		err = oci.ErrNotFound
	}
	if err != nil {
		c.r.buffers.Put(buf)
		return nil, fmt.Errorf("read piece %d of %s: %w", i, c.digest, err)
	}

	return buf, nil
}

// OpenPiece returns a file positioned at piece i of list, or nil if the piece must be read with ReadPiece. The caller
// must close the file.
func (c *content) OpenPiece(list *piece.List, i int) (f *os.File) {
	c.files.RLock()
	defer c.files.RUnlock()
	switch current, data := c.get(); {
	case current != list:
	case data.blob != nil:
		f = data.blob.Reopen()
	case data.partial != nil:
		f = data.partial.Reopen(i)
	}

	if f != nil {
		off, _ := list.Bounds(i)
		_, _ = f.Seek(off, io.SeekStart) // if this fails, the receiver's verification rejects the piece
	}

	return f
}

// WritePiece stores the concatenation of parts as piece i of list. The piece must already be verified.
func (c *content) WritePiece(list *piece.List, i int, parts ...[]byte) error {
	c.files.RLock()
	defer c.files.RUnlock()
	current, data := c.get()
	if current != list || data.partial == nil {
		return exchange.ErrListReplaced
	}
	return c.checkDisk(data.partial.WritePiece(i, parts...))
}

// Lacks implements exchange.Store.
func (c *content) Lacks(list *piece.List, i int) bool {
	current, data := c.get()
	return current == list && data.partial != nil && !data.partial.Has(i)
}

// IsWhole implements exchange.Store.
func (c *content) IsWhole() bool {
	_, data := c.get()
	return data.isWhole()
}

// discard aborts a partial blob after a failed fetch. If cause is a digest mismatch, the pieces are deleted. Otherwise
// they are kept for a later fetch, and readers receive cause.
func discard(partial *blobstore.Partial, cause error) {
	if oci.IsMismatch(cause) {
		partial.Drop()
		return
	}
	partial.Fail(cause)
}
