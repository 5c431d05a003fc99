package disk

import (
	"errors"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// ErrDamaged is the error that a corrupt file system returns.
const ErrDamaged = unix.EIO

// Sync flushes f's data to disk. It uses os.File.Sync, because a plain fsync on macOS leaves the data in the drive's
// cache. After an error, any data written since the last Sync may be lost.
func (Kernel) Sync(f *os.File) error { return f.Sync() }

// StartWriting is a no-op on macOS.
func StartWriting(*os.File, int64, int64) {}

// Uncache is a no-op on macOS.
func Uncache(*os.File, int64, int64) error { return nil }

// Reopen opens a new descriptor for f with an independent offset. It works if the file has been renamed, but not if it
// has been deleted. Reopen does not use /dev/fd, because on macOS a descriptor opened that way shares its offset with
// the original.
func Reopen(f *os.File) (*os.File, error) {
	again, err := openCurrentPath(f)
	if errors.Is(err, os.ErrNotExist) { // retry once, in case the blob was renamed concurrently
		return openCurrentPath(f)
	}
	return again, err
}

// openCurrentPath reopens f by its current path. It returns os.ErrNotExist if that path no longer refers to f.
func openCurrentPath(f *os.File) (*os.File, error) {
	path := new([unix.PathMax]byte)
	var pinner runtime.Pinner
	pinner.Pin(path)
	defer pinner.Unpin()
	if _, err := unix.FcntlInt(f.Fd(), unix.F_GETPATH, int(uintptr(unsafe.Pointer(path)))); err != nil {
		return nil, &os.PathError{Op: "fcntl", Path: f.Name(), Err: err}
	}

	again, err := os.Open(unix.ByteSliceToString(path[:]))
	if err != nil {
		return nil, err
	}

	first, _ := f.Stat() // if Stat fails, SameFile returns false
	if second, _ := again.Stat(); !os.SameFile(first, second) {
		return nil, errors.Join(os.ErrNotExist, again.Close())
	}
	return again, nil
}

// DropWriteAccess does nothing, because only p2pengine on Linux needs it.
func DropWriteAccess(*os.File) {}
