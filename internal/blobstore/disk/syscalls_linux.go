package disk

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// ErrDamaged is the error that a corrupt file system returns.
const ErrDamaged = unix.EUCLEAN

// Sync flushes f's data to disk with fdatasync. After an error, any data written since the last Sync may be lost.
func (Kernel) Sync(f *os.File) error {
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if err == nil {
			return nil
		}
		if !errors.Is(err, unix.EINTR) {
			return &os.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
		}
	}
}

// StartWriting starts writeback of n bytes at offset off. The next sync reports any error.
func StartWriting(f *os.File, off, n int64) {
	_ = unix.SyncFileRange(int(f.Fd()), off, n, unix.SYNC_FILE_RANGE_WRITE)
}

// Uncache flushes n bytes at offset off to disk and drops them from the page cache. The caller must handle any error,
// because a later sync will not report it again.
func Uncache(f *os.File, off, n int64) error {
	const written = unix.SYNC_FILE_RANGE_WAIT_BEFORE | unix.SYNC_FILE_RANGE_WRITE | unix.SYNC_FILE_RANGE_WAIT_AFTER
	err := unix.SyncFileRange(int(f.Fd()), off, n, written)
	_ = unix.Fadvise(int(f.Fd()), off, n, unix.FADV_DONTNEED) // best effort
	return err
}

// Reopen opens a new descriptor for f with an independent offset. It works even if the file has been renamed or
// deleted.
func Reopen(f *os.File) (*os.File, error) {
	return os.Open(fmt.Sprintf("/proc/self/fd/%d", f.Fd()))
}

// DropWriteAccess replaces f's descriptor with a read-only descriptor. The replacement is atomic, so other goroutines
// may call ReadAt concurrently. If it fails, f is unchanged.
func DropWriteAccess(f *os.File) {
	readOnly, err := Reopen(f)
	if err != nil {
		return
	}
	_ = unix.Dup3(int(readOnly.Fd()), int(f.Fd()), unix.O_CLOEXEC)
	_ = readOnly.Close()
}
