package blobstore

import (
	"io/fs"
	"maps"
	"os"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// p2pengine mounts an unpacked layer through a hard link to the blob's file, and makes root its owner (ADR 37). Because
// deleting a hard-linked blob frees no space, such a blob is not evicted and does not count toward the cache size.

// hardLinkGrace is how long after ExpectHardLink a blob is treated as hard-linked even if no link exists yet.
const hardLinkGrace = time.Minute

// ExpectHardLink announces that another program is about to hard-link the file of blob d, which may still be arriving.
// Without it, the store notices the hard link only at its next start, because polling all files would be too expensive.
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

// hardLinkedBytes returns the total size of hard-linked cached blobs, and the portion taken up by oversize blobs. The
// caller must hold mu.
func (b *blobs) hardLinkedBytes() (all, oversize int64) {
	for d := range b.hardLinked {
		if e := b.entries[d]; e != nil && b.hosted[d] == nil {
			all += e.size()
			oversize += b.cfg.oversize(e.size())
		}
	}
	return all, oversize
}

// isTakenOver reports whether the store must not write to the file of blob d, because it is mounted or belongs to root.
func (b *blobs) isTakenOver(d oci.Digest) bool {
	info, err := b.dir.Stat(blobPath(d))
	if err != nil {
		return false
	}
	ownedByRoot := info.Sys().(*syscall.Stat_t).Uid == 0 && os.Geteuid() != 0
	return ownedByRoot || isHardLinked(info)
}

func isHardLinked(info fs.FileInfo) bool { return info.Sys().(*syscall.Stat_t).Nlink > 1 }
