package engineconfig

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/google/renameio/v2"
	"github.com/rogpeppe/go-internal/diff"

	"github.com/pullonce/pullonce/internal/engine/etchosts"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// Content is the text of a file. The zero value represents a missing file.
type Content struct {
	Text   string `json:"text"`
	Exists bool   `json:"exists"`
}

// A Change creates, replaces or deletes one file.
type Change struct {
	// Root is the directory that must contain Path. It defaults to Path's directory. Set it whenever Path includes
	// untrusted input from the node.
	Root   string  `json:"root,omitempty"`
	Path   string  `json:"path"`
	Before Content `json:"before"`
	After  Content `json:"after"`
}

var (
	proxyCredentials = regexp.MustCompile(`(?i)(proxy"? *[=:] *"(?:\w+:\\?/\\?/)?)[^"\n]*@`)
	authorization    = regexp.MustCompile(`(?i)(authorization"? *= *).*`)
	pemBody          = regexp.MustCompile(`(?m)^[A-Za-z0-9+/]+=*\n`)
)

// Diff returns the change as a unified diff, with credentials and PEM data redacted.
func (c Change) Diff() string {
	redact := func(text string) []byte {
		if strings.HasPrefix(text, "-----BEGIN ") {
			text = pemBody.ReplaceAllString(text, "")
		}
		text = proxyCredentials.ReplaceAllString(text, "${1}xxxxx@")
		return []byte(authorization.ReplaceAllString(text, "${1}xxxxx"))
	}
	return string(diff.Diff(c.Path, redact(c.Before.Text), c.Path, redact(c.After.Text)))
}

// read returns the content of a file. A missing file is not an error.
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
	return Change{Path: path, Before: before, After: Content{text, true}}, inFile(path, err)
}

// A changeList collects the changes of several steps that may edit the same file. It has one change for each file,
// which may leave the file as it is.
type changeList []Change

// add appends the changes. Each replaces any earlier change to the same file.
func (l *changeList) add(changes ...Change) {
	for _, c := range changes {
		*l = append(slices.DeleteFunc(*l, func(old Change) bool { return old.Path == c.Path }), c)
	}
}

// amend applies f to the content that a file will have after the changes in l. See Change.Root for root.
func (l *changeList) amend(root, path string, f func(Content) (Content, error)) (err error) {
	at := slices.IndexFunc(*l, func(c Change) bool { return c.Path == path })
	if at < 0 {
		before, err := read(path)
		if err != nil {
			return err
		}
		at = len(*l)
		*l = append(*l, Change{Root: root, Path: path, Before: before, After: before})
	}

	c := &(*l)[at]
	c.After, err = f(c.After)
	return inFile(path, err)
}

// set is like amend, but replaces the content.
func (l *changeList) set(root, path string, file Content) error {
	return l.amend(root, path, func(Content) (Content, error) { return file, nil })
}

// deletes reports whether l has a change after which the file does not exist.
func (l *changeList) deletes(path string) bool {
	return slices.ContainsFunc(*l, func(c Change) bool { return c.Path == path && !c.After.Exists })
}

// effective returns the changes that modify a file. It reuses l's storage.
func (l *changeList) effective() []Change {
	return slices.DeleteFunc(*l, func(c Change) bool { return c.Before == c.After })
}

// inFile prefixes err with path. It returns nil if err is nil.
func inFile(path string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", path, err)
}

// reversed returns the inverse of each change, in reverse order.
func reversed(changes []Change) (back []Change) {
	for _, c := range slices.Backward(changes) {
		c.Before, c.After = c.After, c.Before
		back = append(back, c)
	}
	return back
}

// writeAll writes changes in order, stops at the first error, and returns the changes that were written.
func writeAll(changes []Change) (written []Change, err error) {
	for _, c := range changes {
		if c.Before == c.After {
			continue
		}

		if err := c.write(); err != nil {
			if current, readErr := read(c.Path); readErr == nil && current == c.After {
				written = append(written, c) // the file was written; only the directory sync failed
			}
			return written, err
		}
		written = append(written, c)
	}

	return written, nil
}

// write atomically replaces the file with c.After, or deletes it if c.After.Exists is false. Replacement follows
// symbolic links. On error, the file is unchanged, unless only the directory sync failed.
func (c Change) write() error {
	dir := cmp.Or(c.Root, filepath.Dir(c.Path))
	name, err := filepath.Rel(dir, c.Path)
	if err != nil {
		return err
	}
	if !c.After.Exists {
		return inFile(c.Path, remove(dir, name))
	}
	if isEtcHosts(c.Path) {
		return etchosts.Write(c.Path, c.Before.Text, c.After.Text)
	}
	return inFile(c.Path, replace(dir, name, c.After.Text))
}

func isEtcHosts(path string) bool { return filepath.Base(path) == filepath.Base(etchosts.Path) }

// remove deletes a file below dir. A missing file is not an error.
func remove(dir, name string) error {
	root, err := os.OpenRoot(dir)
	if err == nil {
		defer func() { _ = root.Close() }()
		err = root.Remove(name)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	if base := filepath.Base(name); base == hostsFile || base == trustedName || base == hostedNameFile {
		// Remove the registry's directory if it is empty, because an empty directory prevents containerd from using the
		// _default configuration.
		_ = syscall.Rmdir(filepath.Join(dir, filepath.Dir(name)))
	}

	return syncParents(dir, name)
}

// replace atomically writes a file under dir, preserving the owner of an existing file. permissionsFor determines the
// mode. Missing directories are created with mode 0755 regardless of the umask, because the node runs as another user
// and reads the engine's configuration.
func replace(dir, name, text string) error {
	newDirs := missingParents(filepath.Join(dir, name))
	if err := atomicfile.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer func() { _ = root.Close() }()

	if err := root.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	for _, path := range newDirs {
		if err := os.Chmod(path, 0o755); err != nil {
			return err
		}
	}

	old, _ := root.Lstat(name) // nil for a new file
	if old != nil && old.Mode()&fs.ModeSymlink != 0 {
		if target, err := filepath.EvalSymlinks(filepath.Join(dir, name)); err == nil {
			return replace(filepath.Dir(target), filepath.Base(target), text)
		}
	}

	f, err := renameio.NewPendingFile(name, append(permissionsFor(name, text), renameio.WithRoot(root))...)
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()

	if old != nil {
		owner := old.Sys().(*syscall.Stat_t)
		if err := f.Chown(int(owner.Uid), int(owner.Gid)); err != nil {
			return err
		}
	}

	if _, err := f.WriteString(text); err != nil {
		return err
	}
	if err := f.CloseAtomicallyReplace(); err != nil {
		return err
	}

	return syncParents(dir, name)
}

// missingParents returns the parent directories of path that do not exist.
func missingParents(path string) (missing []string) {
	for dir := filepath.Dir(path); dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Lstat(dir); errors.Is(err, fs.ErrNotExist) {
			missing = append(missing, dir)
		}
	}
	return missing
}

// headerKey matches the TOML key "header" in a table name, a dotted key or an assignment, with or without quotes.
var headerKey = regexp.MustCompile(`(?i)\bheader["']?[ \t]*[\].=]`)

// permissionsFor returns the options that set a file's mode. New files that contain undo records or HTTP headers get
// mode 0600, because they may hold passwords. Existing files keep their mode, except that a generated hosts.toml with
// headers copied from another file always gets 0600. The node reads its certificate and key through its group.
func permissionsFor(name, text string) []renameio.Option {
	hasHeaders := headerKey.MatchString(text)
	mode := fs.FileMode(0o644)
	if name == recordFile || name == fastStartRecord || hasHeaders {
		mode = 0o600
	}
	if name == nodeCertificateName {
		mode = 0o640
	}

	options := []renameio.Option{renameio.WithStaticPermissions(mode)}
	if hasHeaders && strings.HasPrefix(text, copyHeader) {
		return options
	}
	return append(options, renameio.WithExistingPermissions())
}

// syncParents syncs the parent directories of the named file, up to and including dir. It skips missing directories.
func syncParents(dir, name string) error {
	for name != filepath.Dir(name) {
		name = filepath.Dir(name)
		if err := atomicfile.SyncDir(filepath.Join(dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
