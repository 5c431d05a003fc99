package engine

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/google/renameio/v2"
	"github.com/rogpeppe/go-internal/diff"
)

// Content is the text of a file. The zero value stands for a missing file.
type Content struct {
	Text   string `json:"text"`
	Exists bool   `json:"exists"`
}

// A Change creates, replaces or deletes one file.
type Change struct {
	Path   string  `json:"path"`
	Before Content `json:"before"`
	After  Content `json:"after"`
}

// Diff returns the change as a unified diff.
func (c Change) Diff() string {
	return string(diff.Diff(c.Path, []byte(c.Before.Text), c.Path, []byte(c.After.Text)))
}

// read returns the content of a file. A missing file is no error.
func read(path string) (Content, error) {
	raw, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return Content{}, nil
	}
	return Content{string(raw), true}, err
}

// edit reads a file and returns the Change that applies f to its text. It writes nothing.
func edit(path string, f func(text string) (string, error)) (Change, error) {
	before, err := read(path)
	if err != nil {
		return Change{}, err
	}
	text, err := f(before.Text)
	return Change{path, before, Content{text, true}}, inFile(path, err)
}

// inFile adds a path to err. It returns nil for nil.
func inFile(path string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", path, err)
}

// reversed returns the changes that undo changes, last one first.
func reversed(changes []Change) (back []Change) {
	for _, c := range slices.Backward(changes) {
		back = append(back, Change{c.Path, c.After, c.Before})
	}
	return back
}

// writeAll writes changes in order until one fails, and returns the written ones.
func writeAll(changes []Change) (written []Change, err error) {
	for _, c := range changes {
		if c.Before == c.After {
			continue
		}
		if err := c.write(); err != nil {
			return written, err
		}
		written = append(written, c)
	}
	return written, nil
}

// write replaces the file with c.After atomically, or deletes it if c.After does not exist. It
// follows a symbolic link, and keeps the mode and the owner. After an error the file is unchanged.
func (c Change) write() error {
	path := c.Path
	if !c.After.Exists {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if filepath.Base(path) == hostsFile {
			_ = syscall.Rmdir(filepath.Dir(path)) // an empty directory would hide _default from containerd
		}
		return nil
	}
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	mode := fs.FileMode(0o644)
	if filepath.Base(path) == recordFile {
		mode = 0o600 // the original files may have passwords
	}
	f, err := renameio.NewPendingFile(path, renameio.WithTempDir(filepath.Dir(path)), renameio.WithStaticPermissions(mode), renameio.WithExistingPermissions())
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()
	if old := new(syscall.Stat_t); syscall.Stat(path, old) == nil {
		if err := f.Chown(int(old.Uid), int(old.Gid)); err != nil {
			return err
		}
	}
	if _, err := f.WriteString(c.After.Text); err != nil {
		return err
	}
	return f.CloseAtomicallyReplace()
}
