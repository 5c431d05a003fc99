package backupdir

import (
	"archive/tar"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

const (
	// newDir holds the files of the backup that is being written, other than its blobs.
	newDir = tempDir + "/new"
	// parallelSyncs is how many files can wait for the disk while the next file arrives.
	parallelSyncs = 16
)

// A Source is the server from which a backup is made. *adminclient.Client implements it.
type Source interface {
	BackUp(ctx context.Context, q imageapi.BackupRequest, read func(io.Reader) error) error
	RecordBackup(ctx context.Context) error
}

// Saved describes a new backup.
type Saved struct {
	Number int `json:"number"`
	imageapi.BackupSummary
	CopiedBlobs int   `json:"copied_blobs"`
	CopiedBytes int64 `json:"copied_bytes"`
}

// BackUp adds a backup to a directory from Create, and then deletes all but the newest keep backups and the last
// complete one. Unless images are missing, it records the success in the farm's catalog. If Saved.Number is set, the
// backup exists even after an error.
//
// The blobs of a failed run are kept for the next run, unless they have filled the disk.
func (d *Dir) BackUp(ctx context.Context, from Source, keep int) (Saved, error) {
	numbers, err := d.Numbers()
	if err != nil {
		return Saved{}, err
	}
	w := &writer{Dir: d}
	if w.have, err = d.blobs(); err != nil {
		return Saved{}, err
	}

	// After a read error, nothing is deleted until the damaged backup is too old to keep.
	records := map[int]*imageapi.BackupRecord{}
	q := imageapi.BackupRequest{Have: w.have}
	number := 1
	for _, n := range numbers {
		records[n] = nil
		if r, err := d.Record(n); err == nil {
			records[n] = &r
			q.Lineage = r.Lineage
		}
		number = n + 1
	}
	if err := w.findDamage(ctx, records); err != nil {
		return Saved{}, err
	}

	var record imageapi.BackupRecord
	if err = w.prepare(); err == nil {
		err = d.whenReady(ctx, func() error { return from.BackUp(ctx, q, w.receive) })
	}
	if err == nil {
		record, err = w.commit(number)
	}
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		err = errors.Join(err, d.deleteUnlisted(w.have, records))
	}
	if err != nil {
		return Saved{}, errors.Join(fmt.Errorf("back up to %s: %w", d.root.Name(), err), d.root.RemoveAll(tempDir))
	}

	records[number] = &record
	saved := Saved{number, record.BackupSummary, w.copiedBlobs, w.copiedBytes}
	if err := w.finish(records, keep); err != nil {
		return saved, fmt.Errorf("backup %d was saved, but %s was not updated: %w", number, d.root.Name(), err)
	}
	if len(record.Missing) > 0 {
		return saved, nil
	}
	if err := d.whenReady(ctx, func() error { return from.RecordBackup(ctx) }); err != nil {
		return saved, fmt.Errorf("backup %d was saved, but the catalog has no record of it: %w", number, err)
	}
	return saved, nil
}

// A writer adds one backup to a Dir.
type writer struct {
	*Dir
	have        map[oci.Digest]int64 // the sizes of the directory's blobs
	copiedBlobs int
	copiedBytes int64
}

// prepare deletes the temporary files of an interrupted run, and creates the subdirectories.
func (w *writer) prepare() error {
	if err := w.root.RemoveAll(tempDir); err != nil {
		return err
	}
	for _, dir := range append(blobDirs(), newDir) {
		if err := w.root.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	return nil
}

// receive stores the files of the tar archive r.
func (w *writer) receive(r io.Reader) error {
	var syncs errgroup.Group
	syncs.SetLimit(parallelSyncs)
	err := w.receiveFiles(tar.NewReader(r), &syncs)
	return cmp.Or(syncs.Wait(), err)
}

func (w *writer) receiveFiles(files *tar.Reader, syncs *errgroup.Group) error {
	buffer := make([]byte, 256<<10)
	metadata := []string{imageapi.BackupCatalogFile, imageapi.BackupRecordFile, oci.LayoutIndexFile}
	for n := 0; ; n++ {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		target := header.Name
		digest, isBlob := oci.ParseLayoutPath(target)
		switch {
		case isBlob:
			target = oci.LayoutPath(digest)
		case slices.Contains(metadata, target):
			target = path.Join(newDir, target)
		default:
			return fmt.Errorf("the node sent the unexpected file %q", target)
		}

		store, err := w.writeTemp(fmt.Sprint(tempDir, "/", n), files, digest, buffer)
		if _, isPlaceholder := errors.AsType[*oci.MismatchError](err); isPlaceholder {
			continue // commit fails if the backup needs the blob
		}
		if err != nil {
			return err
		}

		syncs.Go(func() error { return store(target) })
		if isBlob {
			w.have[digest] = header.Size
			w.copiedBlobs++
			w.copiedBytes += header.Size
		}
	}
}

// writeTemp copies content to a temporary file, and verifies its digest unless that is zero. After a success, the
// caller must call store, which syncs the file and gives it its final name.
func (w *writer) writeTemp(
	temp string, content io.Reader, digest oci.Digest, buffer []byte,
) (store func(target string) error, _ error) {
	f, err := w.root.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, err
	}
	if err := copyVerified(f, content, digest, buffer); err != nil {
		_ = f.Close() // the content is discarded
		return nil, errors.Join(err, w.root.Remove(temp))
	}

	return func(target string) error {
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
		return w.root.Rename(temp, target)
	}, nil
}

// copyVerified copies r to w. It returns an *oci.MismatchError if the content does not match digest, unless that is
// zero.
func copyVerified(w io.Writer, r io.Reader, digest oci.Digest, buffer []byte) error {
	if digest.IsZero() {
		_, err := io.Copy(w, r)
		return err
	}

	sum := digest.New()
	if _, err := io.CopyBuffer(io.MultiWriter(w, sum), struct{ io.Reader }{r}, buffer); err != nil {
		return err
	}
	if oci.FromHash(digest.Algorithm(), sum) != digest {
		return &oci.MismatchError{Digest: digest, Piece: -1}
	}
	return nil
}

// commit checks that the received backup is complete, and gives it its number.
func (w *writer) commit(number int) (imageapi.BackupRecord, error) {
	record, err := w.readRecord(newDir)
	if err != nil {
		return record, err
	}
	if err := w.verifyFile(path.Join(newDir, imageapi.BackupCatalogFile), record.Catalog, nil); err != nil {
		return record, err
	}
	for _, digest := range record.Blobs {
		if size, ok := w.have[digest]; !ok || size == damagedSize {
			return record, fmt.Errorf("the node sent no intact copy of %s", digest)
		}
	}

	version := strings.NewReader(oci.LayoutVersion)
	store, err := w.writeTemp(path.Join(tempDir, oci.LayoutFile), version, oci.Digest{}, nil)
	if err == nil {
		err = store(oci.LayoutFile)
	}
	if err == nil {
		err = w.root.Rename(path.Join(newDir, oci.LayoutIndexFile), path.Join(tempDir, oci.LayoutIndexFile))
	}
	if err == nil {
		err = w.syncDirs(append(blobDirs(), oci.LayoutBlobsDir, newDir, ".")...)
	}
	if err == nil {
		err = w.root.Rename(newDir, dirOf(number))
	}
	return record, err
}

// finish makes index.json list the images of the committed backup, and deletes the backups and blobs that are no longer
// needed.
func (w *writer) finish(records map[int]*imageapi.BackupRecord, keep int) error {
	if err := w.root.Rename(path.Join(tempDir, oci.LayoutIndexFile), oci.LayoutIndexFile); err != nil {
		return err
	}
	if err := w.syncDirs(backupsDir, "."); err != nil {
		return err
	}

	for _, n := range outdated(records, keep) {
		if err := w.root.Rename(dirOf(n), fmt.Sprint(tempDir, "/old-", n)); err != nil {
			return err
		}
		delete(records, n)
	}
	if err := w.syncDirs(backupsDir); err != nil { // a deleted backup must not reappear without its blobs
		return err
	}

	return errors.Join(w.deleteUnlisted(w.have, records), w.root.RemoveAll(tempDir))
}

// outdated returns the numbers of all backups but the newest keep, and the last one from which no image is missing.
func outdated(records map[int]*imageapi.BackupRecord, keep int) []int {
	numbers := slices.Sorted(maps.Keys(records))
	lastComplete := 0
	for _, n := range numbers {
		if r := records[n]; r != nil && len(r.Missing) == 0 {
			lastComplete = n
		}
	}
	return slices.DeleteFunc(numbers[:max(0, len(numbers)-keep)], func(n int) bool { return n == lastComplete })
}

// deleteUnlisted deletes the given blobs unless a record lists them. It deletes nothing if a record is nil.
func (d *Dir) deleteUnlisted(blobs map[oci.Digest]int64, records map[int]*imageapi.BackupRecord) error {
	unlisted := maps.Clone(blobs)
	for _, r := range records {
		if r == nil {
			return nil
		}
		for _, digest := range r.Blobs {
			delete(unlisted, digest)
		}
	}

	for digest := range unlisted {
		if err := d.root.Remove(oci.LayoutPath(digest)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

func (d *Dir) syncDirs(dirs ...string) error {
	for _, dir := range dirs {
		if err := atomicfile.SyncDir(d.pathOf(dir)); err != nil {
			return err
		}
	}
	return nil
}
