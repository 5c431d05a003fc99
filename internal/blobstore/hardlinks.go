package blobstore

import (
	"io/fs"
	"maps"
	"os"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// To mount an unpacked layer, p2pengine creates a hard link to the blob's file and changes the file's owner to root
// (ADR 37). Deleting a hard-linked blob frees no space, so such blobs are not evicted and do not count toward the cache
// size.

// hardLinkGrace is how long the store waits for a link to appear after ExpectHardLink. During that time, the blob is
// treated as hard-linked.
const hardLinkGrace = time.Minute

// ExpectHardLink tells the store that another program is about to hard-link the file of blob d. The blob may still be
// downloading. Without this call, the store detects the link only after a restart, because polling every file for new
// links would be too expensive.
func (b *blobs) ExpectHardLink(d oci.Digest) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.hardLinked[d] = time.Now()
}

// refreshHardLinks makes blobs evictable again once their hard links are gone.
func (b *blobs) refreshHardLinks() {
	b.mu.RLock()
	all := maps.Clone(b.hardLinked)
	b.mu.RUnlock()

	for d, expected := range all {
		if time.Since(expected) < hardLinkGrace {
			continue
		}
		if info, err := b.dir.Stat(blobPath(d)); err == nil && isHardLinked(info) {
			continue
		}

		b.mu.Lock()
		if b.hardLinked[d].Equal(expected) {
			delete(b.hardLinked, d)
		}
		b.mu.Unlock()
	}
}

// hardLinkedBytes returns the total size of hard-linked blobs that are not hosted. The second result counts only blobs
// larger than Config.MaxBytes. The caller must hold mu.
func (b *blobs) hardLinkedBytes() (all, oversize int64) {
	for d := range b.hardLinked {
		if e := b.entries[d]; e != nil && b.hosted[d] == nil {
			all += e.size()
			oversize += b.cfg.oversize(e.size())
		}
	}
	return all, oversize
}

// isTakenOver reports whether p2pengine has hard-linked the file of blob d or changed its owner to root. The store must
// not write to such a file.
func (b *blobs) isTakenOver(d oci.Digest) bool {
	info, err := b.dir.Stat(blobPath(d))
	if err != nil {
		return false
	}
	ownedByRoot := info.Sys().(*syscall.Stat_t).Uid == 0 && os.Geteuid() != 0
	return ownedByRoot || isHardLinked(info)
}

func isHardLinked(info fs.FileInfo) bool { return info.Sys().(*syscall.Stat_t).Nlink > 1 }
