package blobstore

import (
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
		if _, err := b.find(d); err != nil {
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
// without a valid metadata file is loaded without repository links. A blob with the wrong size is deleted.
func (b *blobs) loadFile(d oci.Digest, file fs.DirEntry, names map[string]bool, indexed map[oci.Digest]indexedBlob) {
	info, err := file.Info()
	if err != nil {
		return
	}

	k, isIndexed := indexed[d]
	e := newEntry(d, metadata{Size: info.Size()})
	e.lastUse.Store(info.ModTime().Unix())
	if isIndexed {
		e.lastUse.Store(k.lastUse)
	}

	if names[file.Name()+metadataSuffix] {
		if current := b.stampOf(metadataPath(d)); k.stamp != (stamp{}) && k.stamp == current {
			e.metadata = k.metadata
			e.stamp = current
		} else if raw, err := b.dir.ReadFile(metadataPath(d), maxMetadataBytes); err == nil {
			if m, err := parseMetadata(raw); err == nil {
				e.metadata = m
				e.stamp = current
				e.stampedAt = time.Now()
			}
		}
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
