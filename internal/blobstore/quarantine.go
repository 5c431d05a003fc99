package blobstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// A hosted blob may have no other copy, so the store never discards its data. If the blob is damaged or unreadable, the
// store quarantines it: the blob counts as missing, but its files and its piece list stay in place. The quarantine ends
// when the file is readable again, when Mend has repaired it, or when a verified copy replaces it.

// A flaw is the reason why a blob is hidden. It is immutable.
type flaw struct {
	since         time.Time
	isCorrupt     bool  // the data is known to be wrong, not merely inaccessible
	off, size     int64 // the piece that failed; size is 0 if unknown
	lacksMetadata bool  // the metadata file or the blob's attributes were unreadable at startup
}

// isReadError reports whether err means that data could not be read, rather than that the file is truncated.
func isReadError(err error) bool { return err != nil && !errors.Is(err, io.EOF) }

// quarantine hides a hosted blob whose piece i has failed a check. cause is the read error, or nil for a hash mismatch.
func (s *Store) quarantine(v *verification, i int, cause error) {
	why := flaw{isCorrupt: !isReadError(cause)}
	why.off, why.size = v.list.Bounds(i)
	if !s.blobs.hide(v.entry, why) {
		return
	}

	d := v.list.Digest()
	log := s.log.With(slog.String("digest", d.String()), slog.Int("piece", i), slog.Any("error", cause))
	if why.isCorrupt {
		s.corrupted.Add(1)
		log.Warn("stored blob is corrupt")
	} else {
		log.Warn("cannot read a stored blob, treating it as missing")
	}

	if s.cfg.OnCorrupt != nil {
		s.cfg.OnCorrupt(d, -1)
	}
}

// EachQuarantined is like Each, but visits the hosted blobs that are damaged or unreadable.
func (b *blobs) EachQuarantined(f func(d oci.Digest, size int64) bool) {
	each(b.list(b.denied), func(d oci.Digest, size int64) bool { return !b.IsQuarantined(d) || f(d, size) })
}

// IsQuarantined reports whether d is damaged or unreadable, and is or may be a hosted blob.
func (b *blobs) IsQuarantined(d oci.Digest) bool {
	e := b.hidden(d)
	return e != nil && e.snapshot().Hosted
}

// HiddenSince returns when blob d was found to be damaged or inaccessible, or the zero time if it is readable or
// missing. Unless isCorrupt is true, the reason may be temporary.
func (b *blobs) HiddenSince(d oci.Digest) (since time.Time, isCorrupt bool) {
	e := b.hidden(d)
	if e == nil {
		return time.Time{}, false
	}
	why := e.flaw.Load()
	return why.since, why.isCorrupt
}

// ReadUnverified fills buf with the bytes of blob d at off, even if the blob is quarantined. The data may be corrupt.
// ReadUnverified returns oci.ErrNotFound if the blob is missing.
func (b *blobs) ReadUnverified(d oci.Digest, buf []byte, off int64) error {
	if !b.has(d) && b.hidden(d) == nil {
		return fmt.Errorf("blob %s: %w", d, oci.ErrNotFound)
	}

	f, err := b.dir.Open(blobPath(d), os.O_RDONLY)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	return b.dir.ReadAt(f, buf, off)
}

// A Copy fills buf with the bytes at off from one copy of a blob. The data may be corrupt.
type Copy func(buf []byte, off int64) error

// Mend repairs the quarantined blob d in place, taking each damaged piece from the first of the copies in which it is
// intact. It keeps its progress after an error, and the next call fails quickly unless it can obtain the piece that was
// missing. Mend needs the blob's piece list. It does nothing unless the blob is quarantined because of its data.
func (b *blobs) Mend(ctx context.Context, d oci.Digest, copies []Copy) error {
	e := b.hidden(d)
	if e == nil || e.flaw.Load().lacksMetadata {
		return nil
	}
	l := b.checker.loadList(e)
	if l == nil {
		return fmt.Errorf("mend blob %s: the index has lost its piece list", d)
	}

	own := []Copy{func(buf []byte, off int64) error { return b.ReadUnverified(d, buf, off) }}
	buf := make([]byte, min(l.PieceSize(), l.Size()))
	why := *e.flaw.Load()
	first := int(why.off / l.PieceSize())
	for k := range l.Count() {
		if err := ctx.Err(); err != nil {
			return err
		}

		i := (first + k) % l.Count()
		why.off, why.size = l.Bounds(i)
		data := buf[:why.size]
		if readIntact(l, i, data, own) == nil {
			continue
		}

		err := readIntact(l, i, data, copies)
		if err == nil {
			err = b.overwrite(e, data, why.off)
		}
		if err == nil && readIntact(l, i, data, own) != nil { // do not rewrite whole blobs on a failing disk
			err = errors.New("the piece is still unreadable or corrupt after it was written")
		}
		if err != nil {
			e.flaw.Store(&why)
			return fmt.Errorf("mend piece %d of %s: %w", i, d, err)
		}
	}

	if b.endQuarantine(e) && b.cfg.OnRetain != nil {
		b.cfg.OnRetain(d)
	}
	return nil
}

// readIntact reads piece i into data from the first of the copies in which it matches l.
func readIntact(l *piece.List, i int, data []byte, copies []Copy) error {
	off, _ := l.Bounds(i)
	for _, read := range copies {
		if read(data, off) == nil && l.Check(i, data) == nil {
			return nil
		}
	}
	return errors.New("no available copy has the intact piece")
}

// overwrite durably writes data to the file of the hidden blob e.
func (b *blobs) overwrite(e *entry, data []byte, off int64) error {
	defer b.locks.lock(e.digest)()
	if b.hidden(e.digest) != e || b.isTakenOver(e.digest) {
		return errors.New("the file has been replaced or is mounted")
	}

	name := blobPath(e.digest)
	if err := b.dir.Chmod(name, 0o600); err != nil {
		return err
	}
	f, err := b.dir.Open(name, os.O_WRONLY)
	if err == nil {
		err = errors.Join(b.dir.WriteAt(f, off, data), b.dir.Sync(f), f.Close())
	}
	return errors.Join(err, b.dir.Chmod(name, 0o444))
}

// endQuarantine restores the hidden blob e. It returns false if e has been deleted, replaced or restored meanwhile.
func (b *blobs) endQuarantine(e *entry) bool {
	defer b.locks.lock(e.digest)()
	if b.hidden(e.digest) != e {
		return false
	}
	b.add(e)
	return true
}
