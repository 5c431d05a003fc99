package blobstore

import (
	"errors"
	"io/fs"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// isInaccessible reports whether an error from opening a blob concerns the file, rather than the limits of the process.
func isInaccessible(err error) bool { return errors.Is(err, fs.ErrPermission) || fileFailed(err) }

// hideDenied treats a blob as missing because its file cannot be opened, so that it is fetched again. The file may be
// the only copy, so it stays on disk until a verified copy replaces it.
func (b *blobs) hideDenied(e *entry, cause error) {
	if !b.hide(e, flaw{}) {
		return
	}
	b.log.Warn("cannot open a stored blob, treating it as missing", slog.String("digest", e.digest.String()),
		slog.Any("error", cause))
	if b.cfg.OnCorrupt != nil {
		b.cfg.OnCorrupt(e.digest, -1)
	}
}

// hide moves e to b.denied, but leaves it in the index. It returns false if e has been deleted or replaced.
func (b *blobs) hide(e *entry, why flaw) bool {
	defer b.locks.lock(e.digest)()
	if current, err := b.find(e.digest); err != nil || current != e {
		return false
	}
	b.unlist(e.digest)
	b.addHidden(e, why)
	return true
}

// addHidden adds e, which must not be in b.entries, to b.denied.
func (b *blobs) addHidden(e *entry, why flaw) {
	why.since = time.Now()
	e.flaw.Store(&why)
	b.checker.markUnverified(e)

	b.mu.Lock()
	defer b.mu.Unlock()
	b.denied[e.digest] = e
}

// retryDenied restores the hidden blobs whose files are readable again.
func (b *blobs) retryDenied() {
	for _, e := range b.list(b.denied) {
		if b.unhide(e) && b.cfg.OnRetain != nil {
			b.cfg.OnRetain(e.digest)
		}
	}
}

// unhide restores a hidden blob if its files are readable again, and reports whether it did. It forgets a blob whose
// file has been deleted.
func (b *blobs) unhide(e *entry) bool {
	defer b.locks.lock(e.digest)()
	if b.hidden(e.digest) != e {
		return false
	}
	if b.isDeleted(e.digest) {
		b.forget(e.digest)
		return false
	}

	why := e.flaw.Load()
	if why.isCorrupt || isReadError(b.ReadUnverified(e.digest, make([]byte, why.size), why.off)) {
		return false
	}
	if why.lacksMetadata && b.reload(e) != nil {
		return false
	}

	b.add(e)
	return true
}

// hidden returns the entry for d if the blob is inaccessible or quarantined, or nil otherwise.
func (b *blobs) hidden(d oci.Digest) *entry {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.denied[d]
}
