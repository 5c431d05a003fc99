package blobstore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// checksumStep is the size of each read for a checksum. It is small enough to stay in the CPU's cache.
	checksumStep = 128 << 10
	// maxChecksumReads limits these concurrent reads, to bound memory use. It exceeds the number of cores, so that
	// clients whose data is not in the page cache do not delay other clients.
	maxChecksumReads = 64
)

// pieceSums holds the CRC-32C of each piece that has matched its hash, or 0 if the checksum is unknown. A checksum
// finds new damage at a fraction of the cost of a hash. It is not saved, because a restart repeats the verification.
type pieceSums []atomic.Uint32

// record stores the checksum of piece i, which is the concatenation of parts.
func (s pieceSums) record(i int, parts ...[]byte) { s[i].Store(disk.Checksum(0, parts...)) }

// matches reports whether data has the recorded checksum of piece i.
func (s pieceSums) matches(i int, data []byte) bool { return s[i].Load() == disk.Checksum(0, data) }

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
		return v.recheck(ctx, f, i)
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

// recheck is like check, but also reads a verified piece, because it may have been damaged since. It hashes such a
// piece only if the checksum is unknown or differs.
func (v *verification) recheck(ctx context.Context, f *os.File, i int) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case v.hasher != nil || !v.has(i):
		return v.check(ctx, f, i)
	case v.matchesChecksum(f, i):
		return nil
	}
	return v.hashPiece(f, i)
}

// matchesChecksum reports whether piece i of f is readable and has its recorded checksum.
func (v *verification) matchesChecksum(f *os.File, i int) bool {
	want := v.sums[i].Load()
	if want == 0 {
		return false
	}

	buf, release := v.checker.checksumBuffers.get(checksumStep)
	defer release()

	var sum uint32
	off, n := v.list.Bounds(i)
	for end := off + n; off < end; off += checksumStep {
		data := buf[:min(checksumStep, end-off)]
		if v.checker.dir.ReadAt(f, data, off) != nil {
			return false
		}
		sum = disk.Checksum(sum, data)
	}
	return sum == want
}
