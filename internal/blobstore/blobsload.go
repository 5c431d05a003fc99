package blobstore

import (
	"errors"
	"io/fs"
	"log/slog"
	"path"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
)

// load scans the disk for committed blobs at startup. It takes a blob's metadata from the index if the metadata file is
// unchanged, and removes index entries for blobs that no longer exist.
func (b *blobs) load() error {
	indexed := make(map[oci.Digest]indexedBlob)
	_ = b.index.Each(blobBucket, func(key string, value []byte) { // on error, fall back to the metadata files
		d, err := oci.ParseDigest(key)
		if k, ok := parseIndexedBlob(value); ok && err == nil {
			indexed[d] = k
		}
	})

	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		dirs, err := b.dir.List(path.Join(blobsDir, algorithm))
		if err != nil {
			return err
		}

		for _, dir := range dirs {
			if dir.IsDir() {
				if err := b.loadDir(algorithm, dir.Name(), indexed); err != nil {
					return err
				}
			}
		}
	}

	for d := range indexed {
		if !b.has(d) && b.hidden(d) == nil {
			b.index.Delete(blobBucket, d.String())
			b.index.Delete(listBucket, d.String())
		}
	}

	return nil
}

// loadDir registers the committed blobs in one directory. It deletes any temporary files and orphaned metadata files
// left by a crash.
func (b *blobs) loadDir(algorithm, name string, indexed map[oci.Digest]indexedBlob) error {
	dir := path.Join(blobsDir, algorithm, name)
	files, err := b.dir.List(dir)
	if err != nil {
		return err
	}

	names := make(map[string]bool)
	for _, f := range files {
		names[f.Name()] = true
	}

	for _, f := range files {
		blob := strings.TrimSuffix(f.Name(), metadataSuffix)
		d, err := oci.ParseDigest(algorithm + ":" + f.Name())
		switch {
		case err == nil && f.Type().IsRegular() && strings.HasPrefix(f.Name(), name):
			b.loadFile(d, f, names, indexed)
		case strings.HasSuffix(f.Name(), disk.TempSuffix), blob != f.Name() && !names[blob]:
			b.dir.RemoveLeftover(path.Join(dir, f.Name()), b.log)
		}
	}

	return nil
}

// loadFile registers a committed blob found on disk. The names argument lists the files in the blob's directory. A blob
// without a valid metadata file is loaded without repository links. A blob with the wrong size is deleted, or
// quarantined if it is hosted. A blob whose metadata file is unreadable is hidden if it may be hosted.
func (b *blobs) loadFile(d oci.Digest, file fs.DirEntry, names map[string]bool, indexed map[oci.Digest]indexedBlob) {
	k, isIndexed := indexed[d]
	info, err := file.Info()
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err != nil {
		b.hideUnloaded(newEntry(d, metadata{Size: k.metadata.Size}), k.metadata, err)
		return
	}

	e := newEntry(d, metadata{Size: info.Size()})
	e.lastUse.Store(info.ModTime().Unix())
	if isIndexed {
		e.lastUse.Store(k.lastUse)
	}

	if names[file.Name()+metadataSuffix] {
		if current := b.stampOf(metadataPath(d)); k.stamp != (stamp{}) && k.stamp == current {
			e.metadata = k.metadata
			e.stamp = current
		} else if err := b.readMetadata(e); err != nil && (!b.cfg.CacheOnly || k.metadata.Hosted) {
			b.hideUnloaded(e, k.metadata, err)
			return
		}
	}

	if e.metadata.Size != info.Size() && e.metadata.Hosted {
		b.log.Warn("stored blob is corrupt", slog.String("digest", d.String()), slog.Int64("size", info.Size()))
		b.addHidden(e, flaw{isCorrupt: true})
		return
	}
	if e.metadata.Size != info.Size() { // a crash cannot cause this: blobs are synced before they are committed
		b.log.Warn("removed a blob with the wrong size", slog.String("digest", d.String()),
			slog.Int64("size", info.Size()))
		b.dir.RemoveLeftover(blobPath(d), b.log)
		b.dir.RemoveLeftover(metadataPath(d), b.log)
		return
	}

	b.mu.Lock()
	b.entries[d] = e
	b.bytes += info.Size()
	b.oversizeBytes += b.cfg.oversize(info.Size())
	if isHardLinked(info) {
		b.hardLinked[d] = time.Time{}
	}
	b.mu.Unlock()

	b.updateHosted(e)
	if !isIndexed || k.stamp != e.stamp {
		b.saveToIndex(e)
	}
}

// hideUnloaded hides a blob whose metadata cannot be read at startup, and assumes the indexed metadata until reload
// succeeds. The index may be stale, so it is not trusted to grant access or to declare the blob evictable.
func (b *blobs) hideUnloaded(e *entry, indexed metadata, cause error) {
	b.log.Warn("cannot read a stored blob, treating it as missing", slog.String("digest", e.digest.String()),
		slog.Any("error", cause))

	indexed.RepoLinks = nil
	indexed.Hosted = true
	e.metadata = e.metadata.merged(indexed)
	b.addHidden(e, flaw{lacksMetadata: true})
}

// reload replaces the metadata that hideUnloaded has assumed for e with the metadata on disk.
func (b *blobs) reload(e *entry) error {
	info, err := b.dir.Stat(blobPath(e.digest))
	if err != nil {
		return err
	}
	loaded := newEntry(e.digest, metadata{Size: info.Size()})
	if err := b.readMetadata(loaded); err != nil {
		return err
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	e.metadata = loaded.metadata
	e.stamp = loaded.stamp
	e.stampedAt = loaded.stampedAt
	return nil
}

// readMetadata sets e's metadata from its file, if that is valid. It returns an error only if the file exists but
// cannot be read.
func (b *blobs) readMetadata(e *entry) error {
	current := b.stampOf(metadataPath(e.digest))
	raw, err := b.dir.ReadFile(metadataPath(e.digest), maxMetadataBytes)
	if _, isUnreadable := errors.AsType[*fs.PathError](err); isUnreadable && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	if m, err := parseMetadata(raw); err == nil {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.metadata = m
		e.stamp = current
		e.stampedAt = time.Now()
	}
	return nil
}
