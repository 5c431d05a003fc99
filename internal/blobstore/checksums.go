package blobstore

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// blockSize is the number of bytes that one checksum covers, and therefore the least that a range request reads. A
	// block fits in the CPU's cache, and the checksums of a 1 MiB piece take as much memory as its midstate.
	blockSize = 128 << 10
	// maxChecksumReads limits concurrent reads of blocks, to bound memory use. It exceeds the number of cores, so that
	// clients whose data is not in the page cache do not delay other clients.
	maxChecksumReads = 64
)

// pieceSums holds a CRC-32C for each block of the pieces that have matched their hashes, or 0 if the checksum is
// unknown. A checksum finds new damage at a fraction of the cost of a hash. It is not saved, because a restart repeats
// the verification.
type pieceSums struct {
	list *piece.List
	sums []atomic.Uint32
}

// A block is a part of a piece that has its own checksum.
type block struct {
	off, size int64 // within the blob
	sum       *atomic.Uint32
}

// matches reports whether data has the block's recorded checksum.
func (b block) matches(data []byte) bool {
	want := b.sum.Load()
	return want != 0 && want == disk.Checksum(0, data)
}

func blocksIn(size int64) int { return int((size + blockSize - 1) / blockSize) }

func newPieceSums(l *piece.List) *pieceSums {
	last := l.Count() - 1
	_, lastSize := l.Bounds(last)
	return &pieceSums{list: l, sums: make([]atomic.Uint32, last*blocksIn(l.PieceSize())+blocksIn(lastSize))}
}

// blocks returns the blocks of piece i in order.
func (s *pieceSums) blocks(i int) iter.Seq[block] {
	return func(yield func(block) bool) {
		off, n := s.list.Bounds(i)
		sums := s.sums[i*blocksIn(s.list.PieceSize()):]
		for k := range blocksIn(n) {
			at := int64(k) * blockSize
			if !yield(block{off: off + at, size: min(blockSize, n-at), sum: &sums[k]}) {
				return
			}
		}
	}
}

// record stores the checksums of piece i, which is the concatenation of parts.
func (s *pieceSums) record(i int, parts ...[]byte) {
	var part []byte
	for b := range s.blocks(i) {
		var sum uint32
		for left := int(b.size); left > 0; {
			if len(part) == 0 {
				part, parts = parts[0], parts[1:]
			}
			n := min(left, len(part))
			sum = disk.Checksum(sum, part[:n])
			part = part[n:]
			left -= n
		}
		b.sum.Store(sum)
	}
}

// matches reports whether data has the recorded checksums of piece i.
func (s *pieceSums) matches(i int, data []byte) bool {
	for b := range s.blocks(i) {
		if !b.matches(data[:b.size]) {
			return false
		}
		data = data[b.size:]
	}
	return true
}

// Verify reads all of blob d to find damage, even if the blob was verified recently. It returns oci.ErrNotFound if the
// blob is missing, or counts as missing now because it is damaged or unreadable.
func (b *blobs) Verify(ctx context.Context, d oci.Digest) error {
	return b.VerifyMetered(ctx, d, func(int64) {})
}

// VerifyMetered is like Verify, but calls onRead with the size of each piece that it checks, possibly concurrently.
func (b *blobs) VerifyMetered(ctx context.Context, d oci.Digest, onRead func(bytes int64)) error {
	err := b.recheckAll(ctx, d, onRead)
	if err != nil && ctx.Err() == nil {
		err = b.recheckAll(ctx, d, onRead) // the first read error only marks a blob as unverified
	}
	if err != nil && !b.has(d) {
		return fmt.Errorf("verify blob %s: %w", d, oci.ErrNotFound)
	}
	return err
}

// VerifiedWithin reports whether blob d was received, or passed its periodic verification, within the given period.
func (b *blobs) VerifiedWithin(d oci.Digest, period time.Duration) bool {
	e, err := b.find(d)
	if err != nil {
		return false
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	return e.verification != nil && time.Since(time.Unix(0, e.verification.doneAt.Load())) < period
}

func (b *blobs) recheckAll(ctx context.Context, d oci.Digest, onRead func(bytes int64)) error {
	blob, err := b.Open(d)
	if err != nil {
		return err
	}
	defer func() { _ = blob.Close() }()

	v := b.checker.verificationOf(blob.entry)
	check := func(ctx context.Context, f *os.File, i int) error {
		if ctx.Err() == nil {
			_, size := v.list.Bounds(i)
			onRead(size)
		}
		return v.recheckPiece(ctx, f, i)
	}

	last := v.list.Count() - 1
	for i := 0; v.hasher != nil && i < last; i++ { // checkRange would hash all pieces in one call
		if err := check(ctx, blob.file, i); err != nil {
			return err
		}
	}
	return v.checkRange(ctx, blob.file, 0, last, check)
}

// dropIfDamaged makes blob d count as missing if it is damaged, so that a new copy replaces it instead of being
// discarded. It returns an error if the stored copy could not be checked.
func (b *blobs) dropIfDamaged(ctx context.Context, d oci.Digest) error {
	if err := b.Verify(ctx, d); !errors.Is(err, oci.ErrNotFound) {
		return err
	}
	return nil
}

// recheckPiece is like recheck, but reads all of piece i.
func (v *verification) recheckPiece(ctx context.Context, f *os.File, i int) error {
	return v.recheck(ctx, f, i, 0, v.list.Size())
}

// recheck is like check, but also reads a verified piece, because it may have been damaged since. It reads only the
// blocks that overlap the blob's bytes [off, end), and hashes the piece only if a checksum is unknown or differs.
func (v *verification) recheck(ctx context.Context, f *os.File, i int, off, end int64) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case v.hasher != nil || !v.has(i):
		return v.check(ctx, f, i)
	case v.matchesChecksums(f, i, off, end):
		return nil
	}
	return v.hashPiece(f, i)
}

// matchesChecksums reports whether the blocks of piece i that overlap the bytes [off, end) of f are readable and have
// their recorded checksums.
func (v *verification) matchesChecksums(f *os.File, i int, off, end int64) bool {
	buf, release := v.checker.checksumBuffers.get(blockSize)
	defer release()

	for b := range v.sums.blocks(i) {
		if b.off+b.size <= off || b.off >= end {
			continue
		}
		if b.sum.Load() == 0 { // the piece must be hashed anyway, so do not read the block twice
			return false
		}
		if data := buf[:b.size]; v.checker.dir.ReadAt(f, data, b.off) != nil || !b.matches(data) {
			return false
		}
	}
	return true
}
