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

// A Partial is a blob that is still arriving: a sparse file and the set of its verified pieces. A process has at most
// one Partial of a digest. OpenPartial and FindPartial return it to each caller, and each caller closes it. It is safe
// for concurrent use.
type Partial struct {
	store *partials
	list  *piece.List
	file  *os.File

	// writing is read-locked while a piece is written and recorded. Commit, Fail and Drop lock it, because they
	// must not see a half-written piece. It is held during I/O; readers of the blob never wait for it.
	writing iolock.Mutex
	saving  iolock.Mutex  // held by whoever writes the state file
	writer  chan struct{} // semaphore held while a piece is written; see writeAt

	mu       sync.Mutex
	set      *pieceSet
	metadata metadata
	dirty    bool  // the state file is older than the fields above
	err      error // why the blob ended; nil while it grows and when it is whole
	whole    bool  // committed
	// The files do not belong to this Partial any more: it was committed, failed, dropped or closed.
	detached bool
	changed  chan struct{} // closed at the next change; nil while nobody waits

	users  int  // callers that have not closed it; the store's mu guards it
	closed bool // the last user has closed it; the store's mu guards it
}

// newPartial returns a partial blob without pieces and without a file.
func newPartial(ps *partials, l *piece.List) *Partial {
	return &Partial{
		store: ps, list: l, set: newPieceSet(l), writer: make(chan struct{}, 1),
		metadata: metadata{Size: l.Size()},
	}
}

// List returns the blob's piece list. OpenPartial may add midstates to it later.
func (p *Partial) List() *piece.List { return p.list }

// Size returns the blob's size in bytes.
func (p *Partial) Size() int64 { return p.list.Size() }

// Bitmap returns a copy of the set of readable pieces. A piece left by an earlier process may prove corrupt on its
// first read, in which case it is removed from the set and Config.OnCorrupt is called.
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

// IsVerified reports whether this process has verified all pieces, which proves the blob's digest.
func (p *Partial) IsVerified() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.set.verified.Full()
}

// Verify verifies the pieces that an earlier process has left, as far as their midstates are known. Corrupt ones count
// as missing afterwards.
func (p *Partial) Verify() {
	for i := 0; i >= 0; {
		i = p.verifyNext(i)
	}
}

// nextChange returns a channel that is closed when a piece is added or lost, and when the blob ends. The caller holds
// mu.
func (p *Partial) nextChange() <-chan struct{} {
	if p.changed == nil {
		p.changed = make(chan struct{})
	}
	return p.changed
}

// notify wakes all goroutines that wait for a change. The caller holds mu.
func (p *Partial) notify() {
	if p.changed != nil {
		close(p.changed)
		p.changed = nil
	}
}

// WritePiece stores piece i, whose bytes may come in several parts. The caller must have verified it against the piece
// list. Calls for different pieces may run concurrently. A piece that has arrived already is ignored.
//
// The error is ErrNotStored if the write fails.
func (p *Partial) WritePiece(i int, parts ...[]byte) error {
	off, n := p.list.Bounds(i)
	if got := disk.TotalSize(parts); i < 0 || i >= p.list.Count() || got != n {
		return fmt.Errorf("write piece %d of %s: invalid index or length (%d bytes)", i, p.list.Digest(), got)
	}
	p.writing.RLock()
	defer p.writing.RUnlock()
	p.mu.Lock()
	done, err := p.whole || p.set.verified.Has(i), p.err
	p.mu.Unlock()
	switch {
	case err != nil:
		return fmt.Errorf("write piece %d of %s: %w", i, p.list.Digest(), err)
	case done:
		return nil
	}
	err = p.writeAt(off, parts)
	if err != nil && p.store.space.Relieve(err, p.list.Digest()) {
		err = p.writeAt(off, parts)
	}
	if err != nil {
		return p.store.refuse(err)
	}
	p.recordVerified(i)
	return nil
}

// writeAt writes to the file, one goroutine at a time. The kernel permits only one writer too, but the others spin
// while they wait.
func (p *Partial) writeAt(off int64, parts [][]byte) error {
	p.writer <- struct{}{}
	defer func() { <-p.writer }()
	return p.store.dir.WriteAt(p.file, off, parts...)
}

// recordVerified records that piece i is on disk and verified.
func (p *Partial) recordVerified(i int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.set.add(i)
	p.dirty = true
	p.notify()
}

// ReadPiece reads piece i into buf and returns its length. It returns oci.ErrNotFound when the piece has not arrived
// yet. A piece that cannot be read or is corrupt counts as missing from then on. Pieces stay readable after Commit,
// Fail and Drop, until the Partial is closed.
func (p *Partial) ReadPiece(i int, buf []byte) (int, error) {
	off, n := p.list.Bounds(i)
	if i < 0 || i >= p.list.Count() || int64(len(buf)) < n {
		return 0, fmt.Errorf("read piece %d of %s: invalid index or buffer size (%d bytes)",
			i, p.list.Digest(), len(buf))
	}
	p.mu.Lock()
	verified, canVerify := p.set.verified.Has(i), p.set.canVerify(i)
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
			p.losePiece(i, err)
		}
		return 0, fmt.Errorf("read piece %d of %s: %w", i, p.list.Digest(), err)
	}
	return int(n), nil
}

// Reopen is like Blob.Reopen, for a caller that reads only piece i.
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

// readResumed reads a piece left by an earlier process into buf and verifies it. The caller passes the error to
// recordResumed.
func (p *Partial) readResumed(i int, buf []byte) error {
	off, _ := p.list.Bounds(i)
	if err := p.store.dir.ReadAt(p.file, buf, off); err != nil {
		return err
	}
	return p.list.Check(i, buf)
}

// recordResumed stores the result of verifying a piece that an earlier process has written. If err is nil, the piece
// counts as verified. Otherwise it is marked as missing, so that it is fetched again, and Config.OnCorrupt is called.
// os.ErrClosed changes nothing.
func (p *Partial) recordResumed(i int, err error) {
	if err == nil {
		p.recordVerified(i)
		return
	}
	p.mu.Lock()
	resumed := p.set.resumed.Has(i)
	p.mu.Unlock()
	if resumed && !errors.Is(err, os.ErrClosed) { // closed: the last user has left meanwhile
		p.losePiece(i, err)
	}
}

// verifyResumed verifies piece i, which an earlier process has written, and records the result.
func (p *Partial) verifyResumed(i int) {
	_, n := p.list.Bounds(i)
	buf, release := p.store.buffers.get(n)
	err := p.readResumed(i, buf)
	release() // before OnCorrupt, which may verify pieces itself
	p.recordResumed(i, err)
}

// verifyNext verifies the first piece at or after from that was left by an earlier process, and marks it as missing if
// it is corrupt. It returns the next piece number to continue from, or -1 if there was nothing to verify.
func (p *Partial) verifyNext(from int) (next int) {
	p.mu.Lock()
	i, detached := p.set.nextToVerify(from), p.detached
	p.mu.Unlock()
	if i < 0 || detached {
		return -1
	}
	p.verifyResumed(i)
	return i + 1
}

// losePiece marks piece i as missing, because the disk returned wrong bytes or an error, so that it is fetched again.
// It logs the cause and calls Config.OnCorrupt. It does nothing when the piece is missing already or the blob is whole.
func (p *Partial) losePiece(i int, cause error) {
	p.mu.Lock()
	removed := !p.whole && p.set.remove(i)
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

// Readable blocks until the byte at off can be read, and returns the offset up to which all bytes
// can be read. The last piece can be read only when all pieces have been verified. The error is
// that of ctx, or of Fail or Drop.
func (p *Partial) Readable(ctx context.Context, off int64) (int64, error) {
	if off < 0 || off >= max(1, p.list.Size()) { // an empty blob has one empty piece
		return 0, fmt.Errorf("read partial blob %s: offset %d is out of range for size %d",
			p.list.Digest(), off, p.list.Size())
	}
	for {
		grown := p.list.Grown() // before readableNow, so that no new midstate is missed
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
		case <-grown: // a piece of an earlier process may be verifiable now
		case <-ctx.Done():
			return 0, fmt.Errorf("wait for byte %d of %s: %w", off, p.list.Digest(), ctx.Err())
		}
	}
}

// readableNow returns the offset end up to which the bytes from off are readable now, or -1 if none are. In that case
// the caller must verify piece number verify or, if verify is -1, wait until changed is closed.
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
		// Only the last piece gets here. It waits until all others are verified.
		if next := p.set.nextToVerify(0); next >= 0 {
			return -1, next, nil, nil
		}
	case p.set.canVerify(i):
		return -1, i, nil, nil
	}
	return -1, -1, p.nextChange(), nil
}

// diskBytes returns the number of bytes in the pieces on disk.
func (p *Partial) diskBytes() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.list.Count() - 1
	hasLast := p.set.verified.Has(last) || p.set.resumed.Has(last)
	return pieceBytes(p.list, p.set.verified.Count()+p.set.resumed.Count(), hasLast)
}
