package blobstore

import (
	"context"
	"errors"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxChecks limits concurrent piece verifications, to bound memory use.
const maxChecks = 16

// A checker verifies committed blobs on disk and keeps their piece lists in the index. A verification remains valid for
// one scrub interval.
type checker struct {
	dir      *disk.Dir
	index    *index.Index
	buffers  *pieceBuffers
	issuer   string        // node ID recorded in recomputed piece lists
	interval time.Duration // Config.ScrubInterval
	// onCorrupt is called by each reader of a corrupt piece. cause is the read error, or nil for a hash mismatch.
	onCorrupt func(v *verification, i int, cause error)

	// checksumBuffers is separate from buffers, so that reads of verified blobs never wait for hashing.
	checksumBuffers *pieceBuffers
}

// A verification tracks one integrity check of a committed blob and is shared by all the blob's readers. Pieces can
// normally be checked in any order. If the piece list was lost, they must be hashed sequentially to rebuild it.
type verification struct {
	checker *checker
	entry   *entry
	list    *piece.List
	hasher  *piece.Hasher // nil unless the list is being rebuilt
	hashing chan struct{} // cancellable lock guarding hasher

	doneAt atomic.Int64 // Unix nanoseconds; 0 until all pieces are verified
	sums   *pieceSums

	mu   sync.Mutex
	good *piece.Bitmap
	busy map[int]chan struct{} // in-progress checks by piece index; closed when done
}

// verificationOf returns e's current verification, starting a new one if it is missing or expired.
func (c *checker) verificationOf(e *entry) *verification {
	c.loadList(e)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.verification == nil || e.verification.expired() {
		e.verification = c.newVerification(e, e.list, e.metadata.Size)
	}
	return e.verification
}

// newVerification starts a verification of e. l is the complete piece list, or nil if it was lost.
func (c *checker) newVerification(e *entry, l *piece.List, size int64) *verification {
	v := &verification{checker: c, entry: e, list: l, busy: make(map[int]chan struct{})}
	if l == nil {
		v.list = piece.Issue(e.digest, size, piece.SizeFor(size), c.issuer)
		v.hasher = piece.NewHasher(v.list)
		v.hashing = make(chan struct{}, 1)
	}
	v.good = piece.NewBitmap(v.list.Count())
	v.sums = newPieceSums(v.list)
	return v
}

// loadList returns e's complete piece list from memory or the index, or nil if it is missing or does not match e.
func (c *checker) loadList(e *entry) *piece.List {
	e.mu.Lock()
	l := e.list
	size := e.metadata.Size
	e.mu.Unlock()
	if l != nil {
		return l
	}

	l, err := piece.UnmarshalList(c.index.Get(listBucket, e.digest.String()))
	if err != nil || l.Digest() != e.digest || l.Size() != size || l.Known() != l.Count() {
		return nil
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	if e.list == nil {
		e.list = l
	}
	return e.list
}

func (c *checker) saveList(l *piece.List) {
	if raw, err := l.MarshalBinary(); err == nil {
		c.index.Put(listBucket, l.Digest().String(), raw)
	}
}

// setVerified marks a blob as verified and saves its complete piece list l. The caller must have checked the data
// against l. If sums is nil, the first read of each piece hashes it again.
func (c *checker) setVerified(e *entry, l *piece.List, sums *pieceSums) {
	v := c.newVerification(e, l, l.Size())
	if sums != nil {
		v.sums = sums
	}
	v.good = piece.FullBitmap(l.Count())
	v.doneAt.Store(time.Now().UnixNano())
	e.mu.Lock()
	e.list = l
	e.verification = v
	e.mu.Unlock()
	c.saveList(l)
}

// verified reports whether all bytes of e were verified within the scrub interval.
func (c *checker) verified(e *entry) bool {
	e.mu.Lock()
	v := e.verification
	e.mu.Unlock()
	return v != nil && v.doneAt.Load() != 0 && !v.expired()
}

// markUnverified forces the next reader to reverify e. It is called after a read error, which may not identify the bad
// piece.
func (c *checker) markUnverified(e *entry) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.verification = nil
}

// expired reports whether the scrub interval has elapsed since v completed.
func (v *verification) expired() bool {
	at := v.doneAt.Load()
	return at != 0 && time.Now().UnixNano()-at >= int64(v.checker.interval)
}

func (v *verification) has(i int) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.good.Has(i)
}

// check verifies piece i of f, or waits for a concurrent caller to do so. If it returns an *oci.MismatchError, the blob
// has been deleted, quarantined or demoted to a partial blob without that piece.
func (v *verification) check(ctx context.Context, f *os.File, i int) error {
	if v.hasher != nil {
		return v.checkInOrder(ctx, f, i)
	}

	for {
		v.mu.Lock()
		if v.good.Has(i) {
			v.mu.Unlock()
			return nil
		}

		other := v.busy[i]
		if other == nil {
			break
		}
		v.mu.Unlock()

		select {
		case <-other:
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	done := make(chan struct{})
	v.busy[i] = done
	v.mu.Unlock()

	err := v.hashPiece(f, i)
	v.finish(i, err == nil)
	close(done)
	return err
}

func (v *verification) hashPiece(f *os.File, i int) error {
	return v.read(f, i, func(data []byte) error { return v.list.Check(i, data) })
}

// checkInOrder hashes all pieces up to and including i. It is used when the piece list was lost. Without the list, only
// the blob's digest can be checked, so corruption is not detected until the last piece.
func (v *verification) checkInOrder(ctx context.Context, f *os.File, i int) error {
	for !v.has(i) {
		select {
		case v.hashing <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}

		err := v.hashNext(f)
		<-v.hashing
		if err != nil {
			return err
		}
	}

	return nil
}

// hashNext hashes the next piece of a blob whose piece list was lost. The caller must hold v.hashing.
func (v *verification) hashNext(f *os.File) error {
	next := v.hasher.Next()
	if next == v.list.Count() {
		if v.has(next - 1) {
			return nil
		}
		return &oci.MismatchError{Digest: v.list.Digest(), Piece: -1}
	}

	err := v.read(f, next, v.hasher.Piece)
	if err == nil {
		v.finish(next, true)
	}
	return err
}

// read reads piece i from f, passes it to verify and records its checksum. If either step fails, read calls onCorrupt
// and returns an *oci.MismatchError.
//
// Two errors are returned unchanged, because they need not indicate corruption: os.ErrClosed, and an I/O error for a
// verified piece. The latter may be temporary. It marks the blob as unverified, so that onCorrupt is called if the next
// read fails too.
func (v *verification) read(f *os.File, i int, verify func([]byte) error) error {
	off, n := v.list.Bounds(i)
	data, release := v.checker.buffers.get(n)
	cause := v.checker.dir.ReadAt(f, data, off)
	err := cause
	if err == nil {
		err = verify(data)
	}
	if err == nil {
		v.sums.record(i, data)
	}
	release() // free the buffer first, because onCorrupt may need one

	if err == nil || errors.Is(err, os.ErrClosed) {
		return err
	}
	if isReadError(cause) && v.has(i) {
		v.checker.markUnverified(v.entry)
		return err
	}

	v.checker.onCorrupt(v, i, cause)
	if v.hasher != nil {
		i = -1 // the corrupt piece cannot be identified without a list
	}
	return &oci.MismatchError{Digest: v.list.Digest(), Piece: i}
}

// finish records the result of checking piece i. Once all pieces have passed, it marks the blob as verified and saves
// the piece list if the list was rebuilt.
func (v *verification) finish(i int, good bool) {
	v.mu.Lock()
	delete(v.busy, i)
	if good {
		v.good.Set(i)
	}
	full := v.good.Full()
	v.mu.Unlock()

	if full && v.doneAt.CompareAndSwap(0, time.Now().UnixNano()) && v.hasher != nil {
		v.checker.setVerified(v.entry, v.list, v.sums)
	}
}

// checkRange passes pieces first through last, inclusive, to check, such as v.check. It uses all cores.
func (v *verification) checkRange(
	ctx context.Context, f *os.File, first, last int, check func(context.Context, *os.File, int) error,
) error {
	if first == last || v.hasher != nil {
		return check(ctx, f, last)
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i := first; i <= last; i++ {
		g.Go(func() error { return check(ctx, f, i) })
	}
	return g.Wait()
}

func (v *verification) checkAll(ctx context.Context, f *os.File) error {
	return v.checkRange(ctx, f, 0, v.list.Count()-1, v.check)
}

// pieceBuffers is a bounded pool of buffers for pieces that are being verified.
type pieceBuffers struct {
	pool  sync.Pool     // of *[]byte
	slots chan struct{} // semaphore limiting the buffers in use
}

func newPieceBuffers(limit int) *pieceBuffers {
	return &pieceBuffers{slots: make(chan struct{}, limit)}
}

// get returns a buffer of n bytes, blocking until one is available. The caller must call release.
func (b *pieceBuffers) get(n int64) (buf []byte, release func()) {
	b.slots <- struct{}{}
	pooled, ok := b.pool.Get().(*[]byte)
	if !ok || int64(cap(*pooled)) < n {
		fresh := make([]byte, n)
		pooled = &fresh
	}

	return (*pooled)[:n], func() {
		b.pool.Put(pooled)
		<-b.slots
	}
}
