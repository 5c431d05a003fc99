// Package atomicfile replaces files atomically (see Write) and makes directory changes durable (see SyncDir).
package atomicfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/google/renameio/v2"
)

// Write atomically replaces the file at path. A power failure shortly after Write can restore the previous file; use
// WriteDurable if that matters.
//
// The temporary file is created in the same directory. By default, renameio would use the system's temporary directory,
// where a crash could leave the contents behind.
func Write(path string, data []byte, perm os.FileMode) error {
	return renameio.WriteFile(path, data, perm, renameio.WithTempDir(filepath.Dir(path)))
}

// WriteDurable is like Write, but also syncs the directory. If the sync fails, it returns an error even though the file
// has been replaced.
func WriteDurable(path string, data []byte, perm os.FileMode) error {
	if err := Write(path, data, perm); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// SyncDir makes the creation, renaming and removal of files in a directory durable. It returns nil if the file system
// cannot sync directories, or if the caller lacks the read permission that syncing requires.
func SyncDir(path string) error {
	dir, err := os.OpenFile(path, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if errors.Is(err, fs.ErrPermission) {
		return nil
	}
	if err != nil {
		return err
	}

	err = dir.Sync()
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}
	return errors.Join(err, dir.Close())
}

// MkdirAll is like os.MkdirAll, but also syncs the parent of each directory that it creates.
func MkdirAll(path string, perm os.FileMode) error {
	var parents []string
	for dir := filepath.Clean(path); dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			break
		}
		parents = append(parents, filepath.Dir(dir))
	}

	if err := os.MkdirAll(path, perm); err != nil {
		return err
	}

	for _, parent := range parents {
		if err := SyncDir(parent); err != nil {
			return err
		}
	}
	return nil
}
