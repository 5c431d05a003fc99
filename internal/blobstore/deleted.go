package blobstore

import (
	"errors"
	"io/fs"

	"github.com/pullonce/pullonce/internal/oci"
)

// forgetDeleted removes the entries of blobs whose files were deleted manually. To limit I/O on an idle node, it checks
// one random blob and scans the rest only if that blob is missing. This is sufficient because operators usually delete
// files in bulk.
func (b *blobs) forgetDeleted() {
	if d, ok := b.sample(); !ok || !b.isDeleted(d) {
		return
	}

	for _, e := range b.all() {
		unlock := b.locks.lock(e.digest)
		forgotten := b.forgetIfDeleted(e.digest)
		unlock()
		if forgotten && b.cfg.OnEvict != nil {
			b.cfg.OnEvict(e.digest)
		}
	}
}

// sample returns the digest of a random committed blob, if any.
func (b *blobs) sample() (oci.Digest, bool) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for d := range b.entries {
		return d, true
	}
	return oci.Digest{}, false
}

// forgetIfDeleted removes a committed blob from the store if its file no longer exists, and reports whether it did. The
// caller must hold the digest's lock.
func (b *blobs) forgetIfDeleted(d oci.Digest) bool {
	if _, err := b.find(d); err != nil {
		return false
	}
	return b.isDeleted(d) && b.forget(d)
}

func (b *blobs) isDeleted(d oci.Digest) bool {
	_, err := b.dir.Stat(blobPath(d))
	return errors.Is(err, fs.ErrNotExist)
}
