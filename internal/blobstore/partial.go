package blobstore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

// A Partial is a blob that is being downloaded, stored as a sparse file and a set of verified pieces. OpenPartial and
// FindPartial return one shared Partial per digest, which every caller must close. It is safe for concurrent use.
type Partial struct {
	store *partials
	list  *piece.List
	file  *os.File
	sums  *pieceSums // passed on to the committed blob

	// writing is the lock that keeps Commit, Fail and Drop from running while a piece is being written. Those methods
	// hold it exclusively, and WritePiece holds it in shared mode. Reads do not take it, so they never wait for those
	// methods' disk I/O.
	writing iolock.Mutex
	saving  iolock.Mutex  // serializes writes to the state file
	writer  chan struct{} // semaphore held while a piece is written; see writeAt

	mu        sync.Mutex
	set       *pieceSet
	metadata  metadata
	dirty     bool  // the state file is out of date
	err       error // set by Fail or Drop
	committed bool
	// detached is set by Commit, Fail, Drop and the last Close. The Partial then no longer owns its files.
	detached bool
	changed  chan struct{} // closed on the next change; nil if there are no waiters

	refs   int  // reference count; guarded by store.mu
	closed bool // the last reference was released; guarded by store.mu
}

func newPartial(ps *partials, l *piece.List) *Partial {
	return &Partial{
		store:    ps,
		list:     l,
		sums:     newPieceSums(l),
		set:      newPieceSet(l),
		writer:   make(chan struct{}, 1),
		metadata: metadata{Size: l.Size()},
	}
}

// List returns the blob's piece list. Later calls to OpenPartial may extend the list.
func (p *Partial) List() *piece.List { return p.list }

// Size returns the blob's size in bytes.
func (p *Partial) Size() int64 { return p.list.Size() }

// Bitmap returns a copy of the set of readable pieces. The set may include pieces from an earlier download that have
// not been reverified. If such a piece turns out to be corrupt, it becomes unreadable and Config.OnCorrupt is called.
func (p *Partial) Bitmap() *piece.Bitmap {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.set.available()
}

// Has reports whether piece i can be read.
func (p *Partial) Has(i int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.set.has(i)
}

// Complete reports whether all pieces have arrived, so that Commit may be called.
func (p *Partial) Complete() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.set.complete()
}

// IsVerified reports whether this process has verified all pieces, and therefore the blob's digest.
func (p *Partial) IsVerified() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.set.verified.Full()
}

// Verify checks the pieces left by an earlier download, and marks corrupt pieces as missing. It skips pieces whose
// checksums (midstates) are not yet known.
func (p *Partial) Verify() {
	for i := 0; i >= 0; {
		i = p.verifyNext(i)
	}
}

// nextChange returns a channel that is closed when the piece set changes, or on Commit, Fail or Drop. The caller must
// hold mu.
func (p *Partial) nextChange() <-chan struct{} {
	if p.changed == nil {
		p.changed = make(chan struct{})
	}
	return p.changed
}

// notify wakes all waiters. The caller must hold mu.
func (p *Partial) notify() {
	if p.changed != nil {
		close(p.changed)
		p.changed = nil
	}
}

// WritePiece stores the concatenation of parts as piece i. It does nothing if the piece is already stored and verified.
// The caller must have verified the data against the piece list. Different pieces may be written concurrently.
// WritePiece returns ErrNotStored if the write fails.
func (p *Partial) WritePiece(i int, parts ...[]byte) error {
	off, n := p.list.Bounds(i)
	if got := disk.TotalSize(parts); i < 0 || i >= p.list.Count() || got != n {
		return fmt.Errorf("write piece %d of %s: invalid index or length (%d bytes)", i, p.list.Digest(), got)
	}

	p.writing.RLock()
	defer p.writing.RUnlock()

	p.mu.Lock()
	done := p.committed || p.set.verified.Has(i)
	err := p.err
	p.mu.Unlock()
	switch {
	case err != nil:
		return fmt.Errorf("write piece %d of %s: %w", i, p.list.Digest(), err)
	case done:
		return nil
	}

	err = p.writeAt(off, parts)
	if err != nil && p.store.space.ReclaimIfFull(err, p.list.Digest()) {
		err = p.writeAt(off, parts)
	}
	if err != nil {
		return p.store.reject(err)
	}

	p.sums.record(i, parts...)
	p.recordVerified(i)
	return nil
}

// writeAt writes parts to the file, allowing only one writer at a time. The kernel serializes these writes anyway, and
// concurrent writers would waste CPU spinning on its lock.
func (p *Partial) writeAt(off int64, parts [][]byte) error {
	p.writer <- struct{}{}
	defer func() { <-p.writer }()
	return p.store.dir.WriteAt(p.file, off, parts...)
}

func (p *Partial) recordVerified(i int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.set.add(i)
	p.dirty = true
	p.notify()
}

// ReadPiece reads piece i into buf and returns its length, or oci.ErrNotFound if the piece has not arrived. An
// unreadable or corrupt piece is marked as missing. Pieces remain readable after Commit, Fail and Drop, until the
// Partial is closed.
func (p *Partial) ReadPiece(i int, buf []byte) (int, error) {
	off, n := p.list.Bounds(i)
	if i < 0 || i >= p.list.Count() || int64(len(buf)) < n {
		return 0, fmt.Errorf("read piece %d of %s: invalid index or buffer size (%d bytes)",
			i, p.list.Digest(), len(buf))
	}

	p.mu.Lock()
	verified := p.set.verified.Has(i)
	canVerify := p.set.canVerify(i)
	p.mu.Unlock()

	switch {
	case canVerify:
		err := p.readResumed(i, buf[:n])
		p.recordResumed(i, err)
		return int(n), err
	case !verified:
		return 0, fmt.Errorf("piece %d of partial blob %s: %w", i, p.list.Digest(), oci.ErrNotFound)
	}

	if err := p.store.dir.ReadAt(p.file, buf[:n], off); err != nil {
		if !errors.Is(err, os.ErrClosed) {
			p.discardPiece(i, err)
		}
		return 0, fmt.Errorf("read piece %d of %s: %w", i, p.list.Digest(), err)
	}
	return int(n), nil
}

// Reopen returns a new file handle for sending piece i with sendfile. The caller must close it. Reopen returns nil if
// the piece is unverified or the file cannot be reopened.
func (p *Partial) Reopen(i int) *os.File {
	p.mu.Lock()
	isVerified := p.set.verified.Has(i)
	p.mu.Unlock()
	if !isVerified {
		return nil
	}
	f, _ := disk.Reopen(p.file)
	return f
}

// readResumed reads piece i, which is on disk but unverified, into buf and verifies it. The caller must pass the result
// to recordResumed.
func (p *Partial) readResumed(i int, buf []byte) error {
	off, _ := p.list.Bounds(i)
	if err := p.store.dir.ReadAt(p.file, buf, off); err != nil {
		return err
	}
	return p.list.Check(i, buf)
}

// recordResumed records the result of readResumed. It marks piece i as verified, or discards it if it is corrupt or
// unreadable.
func (p *Partial) recordResumed(i int, err error) {
	if err == nil {
		p.recordVerified(i)
		return
	}

	p.mu.Lock()
	resumed := p.set.resumed.Has(i)
	p.mu.Unlock()
	if resumed && !errors.Is(err, os.ErrClosed) { // a concurrent Close does not indicate corruption
		p.discardPiece(i, err)
	}
}

func (p *Partial) verifyResumed(i int) {
	_, n := p.list.Bounds(i)
	buf, release := p.store.buffers.get(n)
	err := p.readResumed(i, buf)
	release() // free the buffer first, because OnCorrupt may need one
	p.recordResumed(i, err)
}

// verifyNext verifies the next piece that is on disk but unverified, starting at the given index. It returns the index
// at which to continue, or -1 if no more pieces can be verified.
func (p *Partial) verifyNext(from int) (next int) {
	p.mu.Lock()
	i := p.set.nextToVerify(from)
	detached := p.detached
	p.mu.Unlock()
	if i < 0 || detached {
		return -1
	}

	p.verifyResumed(i)
	return i + 1
}

// discardPiece marks a corrupt or unreadable piece as missing so that it is fetched again, and calls Config.OnCorrupt.
// It does nothing if the piece is already missing or the blob is committed.
func (p *Partial) discardPiece(i int, cause error) {
	p.mu.Lock()
	removed := !p.committed && p.set.remove(i)
	if removed {
		p.dirty = true
		p.notify()
	}
	p.mu.Unlock()
	if !removed {
		return
	}

	p.store.corrupted.Add(1)
	p.store.log.Warn("found a corrupt piece in a partially downloaded blob", "digest",
		p.list.Digest().String(), "piece", i, "error",
		cause)
	if p.store.cfg.OnCorrupt != nil {
		p.store.cfg.OnCorrupt(p.list.Digest(), i)
	}
}

// Readable blocks until the byte at off is readable and returns the end offset of the contiguous readable range. The
// last piece is withheld until all pieces are verified. Readable returns an error if ctx is done, or after Fail or
// Drop.
func (p *Partial) Readable(ctx context.Context, off int64) (int64, error) {
	if off < 0 || off >= max(1, p.list.Size()) { // an empty blob has one empty piece
		return 0, fmt.Errorf("read partial blob %s: offset %d is out of range for size %d",
			p.list.Digest(), off, p.list.Size())
	}

	for {
		grown := p.list.Grown() // subscribe before checking, to avoid missing a new midstate
		end, verify, changed, err := p.readableNow(off)
		if err != nil || end >= 0 {
			return end, err
		}
		if verify >= 0 {
			p.verifyResumed(verify)
			continue
		}

		select {
		case <-changed:
		case <-grown: // a resumed piece may now be verifiable
		case <-ctx.Done():
			return 0, fmt.Errorf("wait for byte %d of %s: %w", off, p.list.Digest(), ctx.Err())
		}
	}
}

// readableNow is the non-blocking part of Readable. If the byte at off is not yet readable, it returns end == -1. It
// then also returns either the index of a piece to verify or a channel to wait on before retrying.
func (p *Partial) readableNow(off int64) (end int64, verify int, changed <-chan struct{}, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.err != nil {
		return -1, -1, nil, p.err
	}

	i := int(off / p.list.PieceSize())
	switch {
	case p.set.verified.Has(i):
		if end := p.set.readableEnd(i); end > off || end == p.list.Size() {
			return end, -1, nil, nil
		}
		// This is the last piece, which is withheld until all others are verified.
		if next := p.set.nextToVerify(0); next >= 0 {
			return -1, next, nil, nil
		}
	case p.set.canVerify(i):
		return -1, i, nil, nil
	}

	return -1, -1, p.nextChange(), nil
}

func (p *Partial) diskBytes() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.list.Count() - 1
	hasLast := p.set.verified.Has(last) || p.set.resumed.Has(last)
	return pieceBytes(p.list, p.set.verified.Count()+p.set.resumed.Count(), hasLast)
}
