package backupdir

import (
	"context"
	"io/fs"
	"path"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// damagedSize replaces the size of a damaged blob. It matches no real size, so the node sends the blob again.
	damagedSize = -1
	// timeStep is the resolution of modification times on the coarsest file systems.
	timeStep = 2 * time.Second
)

// findDamage hashes each blob that was modified after the last backup that lists it, or that no backup lists. It sets
// the size of those that it cannot verify to damagedSize.
func (w *writer) findDamage(ctx context.Context, records map[int]*imageapi.BackupRecord) error {
	listed := map[oci.Digest]time.Time{}
	for n, r := range records {
		if r == nil {
			continue
		}
		saved := w.savedAt(n)
		for _, digest := range r.Blobs {
			if saved.After(listed[digest]) {
				listed[digest] = saved
			}
		}
	}

	buffer := make([]byte, 256<<10)
	err := w.eachBlob(func(digest oci.Digest, info fs.FileInfo) {
		isSuspect := info.ModTime().After(listed[digest])
		if isSuspect && ctx.Err() == nil && w.verifyFile(oci.LayoutPath(digest), digest, buffer) != nil {
			w.have[digest] = damagedSize
		}
	})
	if err != nil {
		return err
	}
	return ctx.Err()
}

// markDamaged makes the next backup hash a blob, by making it newer than the given backups.
func (d *Dir) markDamaged(digest oci.Digest, numbers []int) error {
	var latest time.Time
	for _, n := range numbers {
		if saved := d.savedAt(n); saved.After(latest) {
			latest = saved
		}
	}
	return d.root.Chtimes(oci.LayoutPath(digest), time.Time{}, latest.Add(timeStep))
}

// savedAt returns when a backup's record was written, which is after its blobs and by the same clock. It returns the
// zero time after an error.
func (d *Dir) savedAt(number int) time.Time {
	info, err := d.root.Stat(path.Join(dirOf(number), imageapi.BackupRecordFile))
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}
