// Package filestat tests the existence and type of files, for callers that treat any error as a negative result. It
// holds no state.
package filestat

import (
	"io"
	"os"
)

// Exists reports whether there is a file or directory at path. It follows symbolic links, and returns false if the path
// is inaccessible.
func Exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// IsCharDevice reports whether w is a terminal or another character device.
func IsCharDevice(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}
