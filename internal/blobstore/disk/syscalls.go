package disk

import (
	"io"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// Syscalls are the operations that can fail or hang when a file system is full, broken or read-only. Tests replace them
// to inject such faults.
type Syscalls interface {
	Open(root *os.Root, name string, flag int) (*os.File, error)
	ReadAt(f *os.File, data []byte, off int64) error
	WriteAt(f *os.File, off int64, parts ...[]byte) error
	Truncate(f *os.File, size int64) error
	Sync(f *os.File) error
	Rename(root *os.Root, from, to string) error
	Free(dir string) (int64, error)
}

// Kernel implements Syscalls with real system calls.
type Kernel struct{}

// Open opens the named file within root. New files are created with mode 0600.
func (Kernel) Open(root *os.Root, name string, flag int) (*os.File, error) {
	return root.OpenFile(name, flag, 0o600)
}

// ReadAt reads len(data) bytes from f at offset off. It returns an error if the file is too short.
func (Kernel) ReadAt(f *os.File, data []byte, off int64) error {
	_, err := f.ReadAt(data, off)
	return err
}

// maxVector is the largest number of buffers in one pwritev call (IOV_MAX).
const maxVector = 1024

// WriteAt writes the parts consecutively to f, starting at offset off. It uses pwritev to avoid copying them into a
// single buffer. After an error, some bytes may have been written.
func (Kernel) WriteAt(f *os.File, off int64, parts ...[]byte) error {
	if len(parts) == 1 {
		_, err := f.WriteAt(parts[0], off)
		return err
	}

	for len(parts) > 0 {
		n, err := unix.Pwritev(int(f.Fd()), parts[:min(len(parts), maxVector)], off)
		if err == unix.EINTR {
			continue
		}
		if err == nil && n == 0 {
			err = io.ErrShortWrite
		}
		if err != nil {
			return &os.PathError{Op: "pwritev", Path: f.Name(), Err: err}
		}

		off += int64(n)
		parts = skip(parts, n)
	}

	return nil
}

// TotalSize returns the number of bytes in all parts.
func TotalSize(parts [][]byte) (bytes int64) {
	for _, part := range parts {
		bytes += int64(len(part))
	}
	return bytes
}

// skip returns parts with the first n bytes removed. It copies no data and does not modify its argument.
func skip(parts [][]byte, n int) [][]byte {
	for len(parts) > 0 && n >= len(parts[0]) {
		n -= len(parts[0])
		parts = parts[1:]
	}
	if n > 0 {
		parts = slices.Clone(parts)
		parts[0] = parts[0][n:]
	}
	return parts
}

// Truncate sets the size of f. Extending a file creates a hole that uses no disk space.
func (Kernel) Truncate(f *os.File, size int64) error { return f.Truncate(size) }

// Rename moves a file below root, replacing any file at the new name.
func (Kernel) Rename(root *os.Root, from, to string) error { return root.Rename(from, to) }

// Free returns the space available to unprivileged processes on dir's file system, in bytes.
func (Kernel) Free(dir string) (int64, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	return int64(st.Bavail * uint64(st.Bsize)), nil
}
