package blobstore

import (
	"errors"
	"io/fs"

	"github.com/pullonce/pullonce/internal/oci"
)

// forgetDeleted forgets the whole blobs whose files an operator has deleted, so that they no longer count as cached.
// Such files rarely go alone. To keep an idle node quiet, it checks all blobs only if a random one is gone.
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

// sample returns the digest of a random whole blob, and false when there is none.
func (b *blobs) sample() (oci.Digest, bool) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for d := range b.entries {
		return d, true
	}
	return oci.Digest{}, false
}

// forgetIfDeleted forgets a whole blob whose file is gone, and reports whether it did. The caller must hold the
// digest's lock.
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
