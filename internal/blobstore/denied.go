package blobstore

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"

	"github.com/pullonce/pullonce/internal/oci"
)

// hideDenied treats a blob as missing after a permission error, so that it is fetched again. The file may be the only
// copy, so it stays on disk until a verified copy replaces it.
func (b *blobs) hideDenied(e *entry, cause error) {
	if !b.hide(e) {
		return
	}
	b.log.Warn("cannot open a stored blob, treating it as missing", slog.String("digest", e.digest.String()),
		slog.Any("error", cause))
	if b.cfg.OnCorrupt != nil {
		b.cfg.OnCorrupt(e.digest, -1)
	}
}

// hide moves e to b.denied. It returns false if e has been deleted or replaced.
func (b *blobs) hide(e *entry) bool {
	defer b.locks.lock(e.digest)()
	if current, err := b.find(e.digest); err != nil || current != e {
		return false
	}
	b.forget(e.digest)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.denied[e.digest] = e
	return true
}

// retryDenied restores the blobs that hideDenied hid, if their files are readable again.
func (b *blobs) retryDenied() {
	for _, e := range b.list(b.denied) {
		if b.unhide(e) && b.cfg.OnRetain != nil {
			b.cfg.OnRetain(e.digest)
		}
	}
}

// unhide restores a hidden blob if its file is readable again, and reports whether it did. If the blob has since been
// deleted or fetched again, unhide only removes it from b.denied.
func (b *blobs) unhide(e *entry) bool {
	defer b.locks.lock(e.digest)()

	f, err := b.dir.Open(blobPath(e.digest), os.O_RDONLY)
	deleted := errors.Is(err, fs.ErrNotExist)
	if err == nil {
		_ = f.Close()
	} else if !deleted {
		return false
	}

	b.mu.Lock()
	delete(b.denied, e.digest)
	_, replaced := b.entries[e.digest]
	b.mu.Unlock()
	if deleted || replaced {
		return false
	}

	b.add(e)
	return true
}

// hidden returns the entry for d if hideDenied has hidden it, or nil otherwise.
func (b *blobs) hidden(d oci.Digest) *entry {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.denied[d]
}
