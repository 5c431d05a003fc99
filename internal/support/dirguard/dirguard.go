// Package dirguard detects when a directory has been replaced, for example because a volume was mounted over it.
//
// If a program loads its state once and later saves it by path, it could overwrite unrelated files in the new
// directory. To prevent this, create a Guard with New and check it before each write. A small race remains between the
// check and the write, so prefer os.Root unless a library requires paths. A Guard is safe for concurrent use.
package dirguard

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// ErrReplaced means that a path no longer refers to the original directory.
var ErrReplaced = errors.New("was replaced or removed after startup, possibly because a volume was mounted over it")

// A Guard records the identity of the directory at a path. The zero Guard passes every check.
type Guard struct {
	path     string
	original fs.FileInfo
}

// New returns a Guard for the existing directory at path. Call it before reading from the directory.
func New(path string) (Guard, error) {
	info, err := os.Stat(path)
	return Guard{path: path, original: info}, err
}

// Check returns ErrReplaced if the path refers to another directory or no longer exists. Any other error means that
// the directory could not be examined.
func (g Guard) Check() error {
	if g.original == nil {
		return nil
	}

	current, err := os.Stat(g.path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err != nil || !os.SameFile(g.original, current) {
		return fmt.Errorf("directory %s %w; restart p2pd to use its current contents", g.path, ErrReplaced)
	}
	return nil
}

// WriteFile atomically replaces the file at path, unless Check fails.
func (g Guard) WriteFile(path string, data []byte, perm os.FileMode) error {
	if err := g.Check(); err != nil {
		return err
	}
	return atomicfile.Write(path, data, perm)
}
