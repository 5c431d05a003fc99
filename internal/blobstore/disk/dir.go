// Package disk implements the blob store's file operations. The file formats are defined by package blobstore.
//
// Start with Dir, an exclusively locked directory that supports atomic file replacement. File names are relative to the
// Dir and cannot refer to files outside it. A Watchdog detects a hung disk, and the Syscalls interface lets tests
// inject faults. A Dir is safe for concurrent use.
package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path"
	"sync/atomic"
	"syscall"
	"time"
)

// TempSuffix is the suffix of temporary files, which are safe to delete after a crash.
const TempSuffix = ".tmp"

// A Dir is a directory locked by this process. Its Watchdog monitors disk operations for hangs.
type Dir struct {
	*Watchdog
	calls Syscalls
	path  string
	root  *os.Root
	lock  *os.File // nil on a read-only file system
	temps atomic.Int64
}

// Open opens the data directory at path and locks it for this process. It creates the directory if
// it is missing. It returns a *LockedError when another process has the lock. On a read-only file
// system it succeeds without a lock. The caller must close the Dir.
func Open(path string, calls Syscalls, hangTimeout time.Duration) (*Dir, error) {
	if err := os.MkdirAll(path, 0o755); err != nil && !errors.Is(err, syscall.EROFS) {
		return nil, err
	}

	root, err := os.OpenRoot(path)
	if err != nil {
		return nil, err
	}

	lock, err := lockFile(root, path)
	if err != nil {
		_ = root.Close()
		return nil, err
	}

	d := &Dir{calls: calls, path: path, root: root, lock: lock}
	d.Watchdog = newWatchdog(hangTimeout, d.probe)
	return d, nil
}

// probe tests whether the disk responds by rewriting the lock file. Errors are ignored, because a failed write still
// shows that the disk is not hung. The write allocates no new blocks, so it does not wait for the file system's
// journal.
func (d *Dir) probe() {
	if d.lock != nil && d.calls.WriteAt(d.lock, 0, lockContent()) == nil {
		_ = d.calls.Sync(d.lock)
	}
}

// Close unlocks the directory. Open files stay usable.
func (d *Dir) Close() error {
	var err error
	if d.lock != nil {
		err = unlockFile(d.lock)
	}
	return errors.Join(err, d.root.Close())
}

// Path returns the full path of the named file, for libraries that open files themselves.
func (d *Dir) Path(name string) string { return path.Join(d.path, name) }

// Open opens a file with the flags of os.OpenFile. With os.O_CREATE it also creates missing directories, because an
// operator may delete them at any time.
func (d *Dir) Open(name string, flag int) (*os.File, error) {
	defer d.Watch()()
	f, err := d.calls.Open(d.root, name, flag)
	if flag&os.O_CREATE == 0 || !errors.Is(err, fs.ErrNotExist) {
		return f, err
	}
	if err := d.MakeDirs(path.Dir(name)); err != nil {
		return nil, err
	}
	return d.calls.Open(d.root, name, flag)
}

// ReadAt reads len(data) bytes from f at offset off. It returns an error if the file is too short.
func (d *Dir) ReadAt(f *os.File, data []byte, off int64) error {
	defer d.Watch()()
	return d.calls.ReadAt(f, data, off)
}

// WriteAt writes the parts consecutively to f, starting at offset off.
func (d *Dir) WriteAt(f *os.File, off int64, parts ...[]byte) error {
	defer d.Watch()()
	return d.calls.WriteAt(f, off, parts...)
}

// Truncate sets the size of f.
func (d *Dir) Truncate(f *os.File, size int64) error {
	defer d.Watch()()
	return d.calls.Truncate(f, size)
}

// Sync blocks until the data of f is on disk.
func (d *Dir) Sync(f *os.File) error {
	defer d.Watch()()
	return d.calls.Sync(f)
}

// Rename moves a file, replacing any existing file at the destination. Call SyncDir to make the change durable.
func (d *Dir) Rename(from, to string) error {
	defer d.Watch()()
	return d.calls.Rename(d.root, from, to)
}

// Free returns the free disk space available to unprivileged processes, in bytes.
func (d *Dir) Free() (int64, error) { return d.calls.Free(d.path) }

// Chmod changes the permissions of a file.
func (d *Dir) Chmod(name string, mode fs.FileMode) error {
	defer d.Watch()()
	return d.root.Chmod(name, mode)
}

// Stat describes the named file. It returns fs.ErrNotExist if the file is missing.
func (d *Dir) Stat(name string) (fs.FileInfo, error) { return d.root.Stat(name) }

// Remove deletes a file or an empty directory. A missing file is not an error.
func (d *Dir) Remove(name string) error {
	defer d.Watch()()
	if err := d.root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// RemoveLeftover deletes a file left by a crash. A failure is only logged.
func (d *Dir) RemoveLeftover(name string, log *slog.Logger) {
	if err := d.Remove(name); err != nil {
		log.Warn("cannot remove a leftover file", slog.String("file", name), slog.Any("error", err))
	}
}

// List returns the entries of the named directory, unsorted. It returns no entries and no error if the directory does
// not exist.
func (d *Dir) List(name string) ([]fs.DirEntry, error) {
	f, err := d.root.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	return f.ReadDir(-1)
}

// ReadFile returns the contents of the named file. It returns an error if the file is larger than limit bytes.
func (d *Dir) ReadFile(name string, limit int64) ([]byte, error) {
	f, err := d.root.Open(name)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()

	raw, err := io.ReadAll(io.LimitReader(f, limit+1))
	if err == nil && int64(len(raw)) > limit {
		err = fmt.Errorf("read %s: file exceeds the limit of %d bytes", name, limit)
	}
	return raw, err
}

// MakeDirs creates the named directory and any missing parents. It syncs each modified parent, so that the new
// directory survives a power failure. It does nothing if the directory already exists.
func (d *Dir) MakeDirs(name string) error {
	defer d.Watch()()

	if _, err := d.root.Stat(name); err == nil {
		return nil
	}

	parent := path.Dir(name)
	if parent != "." {
		if err := d.MakeDirs(parent); err != nil {
			return err
		}
	}

	// Deny access to other users, because blob files have mode 0444 and the data directory may be world-readable.
	if err := d.root.Mkdir(name, 0o750); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return d.SyncDir(parent)
}

// SyncDir flushes a directory's entries to disk.
func (d *Dir) SyncDir(name string) error {
	defer d.Watch()()
	f, err := d.root.Open(name)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	return f.Sync()
}

// Replace atomically creates or replaces the named file by renaming a temporary file. On error, the old file is
// unchanged. If sync is true, the data is synced before the rename. The caller must call SyncDir to make the rename
// durable.
func (d *Dir) Replace(name string, data []byte, sync bool) error {
	temp := name + TempSuffix
	err := d.write(temp, os.O_TRUNC, data, sync)
	if err == nil {
		err = d.Rename(temp, name)
	}
	if err != nil {
		_ = d.Remove(temp)
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// WriteTemp writes data to a new temporary file in the given directory, syncs the file and returns its name. On error,
// it removes the file.
func (d *Dir) WriteTemp(parent string, data []byte) (name string, err error) {
	name = d.tempName(parent)
	if err := d.write(name, os.O_EXCL, data, true); err != nil {
		_ = d.Remove(name)
		return "", fmt.Errorf("write %s: %w", name, err)
	}
	return name, nil
}

// TimeWrite measures how long it takes to write n bytes, without syncing, to a temporary file in parent.
func (d *Dir) TimeWrite(parent string, n int) (time.Duration, error) {
	name := d.tempName(parent)
	data := make([]byte, n)
	start := time.Now()
	err := d.write(name, os.O_EXCL, data, false)
	took := time.Since(start)
	return took, errors.Join(err, d.Remove(name))
}

func (d *Dir) tempName(parent string) string {
	return fmt.Sprintf("%s/put-%d-%d%s", parent, time.Now().UnixNano(), d.temps.Add(1), TempSuffix)
}

// write writes data to the named file, creating it if necessary. flag holds additional os.OpenFile flags. If sync is
// true, write also syncs the file. An error may leave the file partly written.
func (d *Dir) write(name string, flag int, data []byte, sync bool) error {
	f, err := d.Open(name, os.O_WRONLY|os.O_CREATE|flag)
	if err != nil {
		return err
	}
	err = d.WriteAt(f, 0, data)
	if err == nil && sync {
		err = d.Sync(f)
	}
	return errors.Join(err, f.Close())
}
