// Package backupdir stores backups of a farm in a directory, and restores them.
//
// The directory is an OCI image layout whose index.json lists the images of the latest backup. All backups share its
// blobs. Each backup also has a numbered subdirectory with the catalog and a record of the blobs that it needs:
//
//	oci-layout, index.json, blobs/
//	pullonce-backups/7/catalog.backup
//	pullonce-backups/7/backup.json
//
// A file gets its final name only once it is verified and on disk, and a backup gets its number only once it has all
// its files. A blob is deleted only when no record lists it. An interrupted run therefore never affects earlier backups
// (ADR 60). A lock file coordinates processes. A Dir is not safe for concurrent use.
package backupdir

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	backupsDir = "pullonce-backups"
	lockFile   = backupsDir + "/lock"
	tempDir    = backupsDir + "/tmp"

	retryDelay = time.Second
	// readyTimeout is how long to wait for the farm. It takes about a minute to conclude that a server has failed.
	readyTimeout = 2 * time.Minute
)

// A Dir is an open backup directory.
type Dir struct {
	root   *os.Root
	lock   *os.File // nil if a copy of the directory lacks the file
	notify func(reason string)
}

// Open opens an existing backup directory for reading. It blocks while a backup is being written. notify is called with
// the reason whenever an operation has to wait.
func Open(ctx context.Context, dir string, notify func(reason string)) (*Dir, error) {
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}

	d := &Dir{root: root, notify: notify}
	if d.lock, err = root.Open(lockFile); err == nil {
		err = d.acquire(ctx, syscall.LOCK_SH)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// Create is like Open, but opens the directory for BackUp, and makes it private. It creates the directory, but not its
// parent, which may be a missing mount. It rejects a directory with unrelated files.
func Create(ctx context.Context, dir string, notify func(reason string)) (*Dir, error) {
	parent := filepath.Dir(filepath.Clean(dir))
	err := os.Mkdir(dir, 0o700)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("the directory %s does not exist: mount or create it", parent)
	}
	if err == nil {
		err = atomicfile.SyncDir(parent)
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}

	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}

	d := &Dir{root: root, notify: notify}
	if err = d.claim(); err == nil {
		d.lock, err = root.OpenFile(lockFile, os.O_RDWR|os.O_CREATE, 0o600)
	}
	if err == nil {
		err = d.acquire(ctx, syscall.LOCK_EX)
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// claim marks an empty directory as a backup directory, and makes it private.
func (d *Dir) claim() error {
	if err := d.checkOwn(); err != nil {
		return err
	}

	info, err := d.root.Stat(".")
	if err == nil && info.Mode().Perm()&0o077 != 0 {
		err = d.root.Chmod(".", 0o700)
	}
	if err != nil {
		return fmt.Errorf("make %s private: %w", d.root.Name(), err)
	}
	return d.root.MkdirAll(backupsDir, 0o700)
}

// checkOwn returns an error unless the directory is empty, or has a lock file or a backup. backupsDir alone proves
// nothing, because an operator may choose that name for the backup directory itself.
func (d *Dir) checkOwn() error {
	outer, err := d.names(".") // first, because a concurrent run creates the lock file before any other
	if err != nil {
		return err
	}
	inner, err := d.names(backupsDir)
	if err != nil {
		return err
	}

	isForeign := func(name string) bool { return name != "lost+found" && name != backupsDir }
	isEmpty := len(inner) == 0 && !slices.ContainsFunc(outer, isForeign)
	if isEmpty || slices.Contains(inner, path.Base(lockFile)) || len(numbersIn(inner)) > 0 {
		return nil
	}
	return fmt.Errorf("%s is not empty and holds no backups: choose an empty or new directory", d.root.Name())
}

func (d *Dir) acquire(ctx context.Context, how int) error {
	for first := true; ; first = false {
		err := syscall.Flock(int(d.lock.Fd()), how|syscall.LOCK_NB)
		if !errors.Is(err, syscall.EWOULDBLOCK) {
			return os.NewSyscallError("lock "+d.lock.Name(), err)
		}
		if first {
			d.notify("another backup or restore is using " + d.root.Name())
		}
		if err := sleep.For(ctx, retryDelay); err != nil {
			return err
		}
	}
}

// Close releases the directory.
func (d *Dir) Close() error {
	if d.lock != nil {
		_ = d.lock.Close() // nothing was written to it
	}
	return d.root.Close()
}

// Numbers returns the numbers of the backups, oldest first.
func (d *Dir) Numbers() ([]int, error) {
	names, err := d.names(backupsDir)
	return numbersIn(names), err
}

func numbersIn(names []string) (numbers []int) {
	for _, name := range names {
		if n, err := strconv.Atoi(name); err == nil && n > 0 && name == strconv.Itoa(n) {
			numbers = append(numbers, n)
		}
	}
	slices.Sort(numbers)
	return numbers
}

// Record returns the record of a backup.
func (d *Dir) Record(number int) (imageapi.BackupRecord, error) {
	return d.readRecord(dirOf(number))
}

func (d *Dir) readRecord(dir string) (r imageapi.BackupRecord, _ error) {
	name := path.Join(dir, imageapi.BackupRecordFile)
	raw, err := d.root.ReadFile(name)
	if err == nil {
		err = json.Unmarshal(raw, &r)
	}
	if err == nil && r.Catalog.IsZero() {
		err = errors.New("it lists no catalog")
	}
	if err != nil {
		return r, fmt.Errorf("read %s: %w", d.pathOf(name), err)
	}
	return r, nil
}

// CatalogFile returns the path of a backup's catalog, which p2pctl catalog restore can read.
func (d *Dir) CatalogFile(number int) string { return d.pathOf(catalogOf(number)) }

func (d *Dir) pathOf(name string) string { return filepath.Join(d.root.Name(), name) }

func dirOf(number int) string { return path.Join(backupsDir, strconv.Itoa(number)) }

func catalogOf(number int) string { return path.Join(dirOf(number), imageapi.BackupCatalogFile) }

// names lists a subdirectory, in no particular order. It treats a missing subdirectory as empty.
func (d *Dir) names(dir string) ([]string, error) {
	entries, err := d.entries(dir)
	names := make([]string, len(entries))
	for i, e := range entries {
		names[i] = e.Name()
	}
	return names, err
}

func (d *Dir) entries(dir string) ([]fs.FileInfo, error) {
	f, err := d.root.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	return f.Readdir(0)
}

// blobDirs returns the subdirectories that can hold blobs.
func blobDirs() []string {
	return []string{path.Join(oci.LayoutBlobsDir, oci.SHA256), path.Join(oci.LayoutBlobsDir, oci.SHA512)}
}

// blobs returns the sizes of all blobs.
func (d *Dir) blobs() (map[oci.Digest]int64, error) {
	sizes := map[oci.Digest]int64{}
	err := d.eachBlob(func(digest oci.Digest, info fs.FileInfo) { sizes[digest] = info.Size() })
	return sizes, err
}

func (d *Dir) eachBlob(visit func(oci.Digest, fs.FileInfo)) error {
	for _, dir := range blobDirs() {
		entries, err := d.entries(dir)
		if err != nil {
			return err
		}
		for _, e := range entries {
			if digest, ok := oci.ParseLayoutPath(dir + "/" + e.Name()); ok && e.Mode().IsRegular() {
				visit(digest, e)
			}
		}
	}
	return nil
}

// whenReady calls request until the node no longer responds that the farm is not ready, or readyTimeout has passed.
func (d *Dir) whenReady(ctx context.Context, request func() error) error {
	deadline := time.Now().Add(readyTimeout)
	for reason := ""; ; {
		err := request()
		response, ok := errors.AsType[*adminapi.Error](err)
		if !ok || response.Code != adminapi.CodeNotReady || time.Now().After(deadline) {
			return err
		}

		if response.Message != reason {
			reason = response.Message
			d.notify(reason)
		}
		if err := sleep.For(ctx, retryDelay); err != nil {
			return err
		}
	}
}
