package engineconfig

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

const recordFile = "pullonce-undo.json"

// errManualEdit is returned when a mirror is defined in an inline table, which Undo cannot edit.
var errManualEdit = errors.New("cannot edit this file automatically: remove the mirror manually")

// A record is the state that Apply saves for Undo.
type record struct {
	// Mirrors lists the node's address, and any previous addresses that may remain in the engine's files.
	Mirrors []string `json:"mirrors,omitempty"`
	// Originals holds each changed file's content from before the first setup. Undo uses it to restore replaced values.
	Originals map[string]Content `json:"originals"`
	// Directories lists the directories that setup has created.
	Directories []string `json:"directories"`
	// KeptMirrors lists the URLs of the existing mirrors whose registries the last setup skipped.
	KeptMirrors []string `json:"kept_mirrors,omitempty"`
	// BlockedFallbacks lists the entries to which the operator has added "blocked" in Podman's drop-in. It outlasts the
	// entries themselves.
	BlockedFallbacks []string `json:"blocked_fallbacks,omitempty"`
	// Settings holds what Refresh needs. It is nil until a setup has succeeded.
	Settings *savedSettings `json:"settings,omitempty"`
}

func (e Engine) recordPath() string { return filepath.Join(e.Dir, cmp.Or(e.record, recordFile)) }

// readRecord returns the undo record and its raw file content. A missing file yields an empty record.
func (e Engine) readRecord() (record, Content, error) {
	r := record{Originals: map[string]Content{}}
	file, err := read(e.recordPath())
	if err == nil {
		err = inFile(e.recordPath(), json.Unmarshal([]byte(cmp.Or(file.Text, "{}")), &r))
	}

	if r.Directories == nil { // the record predates this field, so assume that each new file got a new directory
		r.Directories = []string{}
		for _, path := range slices.Sorted(maps.Keys(r.Originals)) {
			if filepath.Base(path) == hostsFile && !r.Originals[path].Exists {
				r.Directories = append(r.Directories, filepath.Dir(path))
			}
		}
	}
	return r, file, err
}

// planRecord returns the change that updates the undo record. It adds the mirror addresses and the original content of
// each changed file.
func (e Engine) planRecord(changes []Change, mirrors ...string) (Change, error) {
	r, file, err := e.readRecord()
	if err != nil {
		return Change{}, err
	}

	r.Mirrors = append(r.Mirrors, mirrors...)
	slices.Sort(r.Mirrors)
	r.Mirrors = slices.Compact(r.Mirrors)

	for _, c := range changes {
		r.Directories = append(r.Directories, missingParents(c.Path)...)
		if _, known := r.Originals[c.Path]; !known {
			r.Originals[c.Path] = c.Before
		}
		if filepath.Base(c.Path) == hostsFile && c.After == r.Originals[c.Path] {
			delete(r.Originals, c.Path) // the file is back to its original content
		}
	}
	slices.Sort(r.Directories)
	r.Directories = slices.Compact(r.Directories)

	return e.recordChange(file, r)
}

// updateRecord applies update to the undo record, and saves it.
func (e Engine) updateRecord(update func(*record)) error {
	r, file, err := e.readRecord()
	if err != nil {
		return err
	}

	update(&r)
	c, err := e.recordChange(file, r)
	if err == nil {
		_, err = writeAll([]Change{c})
	}
	return err
}

// recordChange returns the change that replaces file, the current undo record, with r.
func (e Engine) recordChange(file Content, r record) (Change, error) {
	raw, err := json.MarshalIndent(r, "", "  ")
	return Change{Path: e.recordPath(), Before: file, After: Content{string(raw), true}}, err
}

// completeRecord saves the settings of a successful setup. It also removes the node's previous addresses from the undo
// record, so that the operator can reuse them for other mirrors. It keeps any address that remains in a file that setup
// has changed.
func (e Engine) completeRecord(ctx context.Context, m Mirror) error {
	settings, err := e.currentSettings(ctx, m)
	if err != nil {
		return err
	}

	return e.updateRecord(func(r *record) {
		r.Settings = settings
		if files, err := localFiles().podmanFiles(e); err == nil && e.UsesRegistriesConf() {
			r.BlockedFallbacks = files.blockedFallbacks(*r)
		}
		r.KeptMirrors = nil
		for _, x := range m.kept {
			r.KeptMirrors = append(r.KeptMirrors, x.URL)
		}
		r.Mirrors = slices.DeleteFunc(r.Mirrors, func(address string) bool {
			return !m.isAt(address) && !e.mayListMirror(address, r.Originals)
		})
	})
}

// mayListMirror reports whether any of the changed files lists a mirror at address, or cannot be checked.
func (e Engine) mayListMirror(address string, changed map[string]Content) bool {
	r := record{Mirrors: []string{address}}
	isQuote := func(c rune) bool { return c == '"' || c == '\'' }

	// Search the affected files, because an undo also makes changes that are unrelated to the address.
	changes, err := e.planUndo(e, r)
	return err != nil || slices.ContainsFunc(changes, func(c Change) bool {
		_, wasChanged := changed[c.Path]
		return wasChanged && slices.ContainsFunc(strings.FieldsFunc(c.Before.Text, isQuote), r.isNode)
	})
}

// without returns a copy of r that omits m's address, leaving only the node's previous addresses.
func (r record) without(m Mirror) record {
	r.Mirrors = slices.DeleteFunc(slices.Clone(r.Mirrors), m.isAt)
	return r
}

// isNode reports whether a mirror URL or location points to the node, ignoring the scheme and path.
func (r record) isNode(location string) bool {
	if _, rest, hasScheme := strings.Cut(location, "://"); hasScheme {
		location = rest
	}
	address, _, _ := strings.Cut(location, "/")
	return slices.ContainsFunc(r.Mirrors, func(own string) bool { return Mirror{Address: own}.isAt(address) })
}

// revert applies the remove function to each file's text and returns the resulting changes. A file left without
// settings is deleted, unless it existed before setup.
func (r record) revert(remove func(text string) (string, error), paths ...string) (changes []Change, err error) {
	for _, path := range paths {
		c, err := edit(path, remove)
		if err != nil {
			return nil, err
		}
		if !c.Before.Exists || c.Before == c.After {
			continue
		}

		isEmpty := slices.Contains([]string{"", "{}", emptyContainerdConfig}, strings.TrimSpace(c.After.Text))
		if isEmpty && !r.Originals[path].Exists {
			c.After = Content{}
		}
		changes = append(changes, c)
	}

	return changes, nil
}

// removeMirrors is like revert, but skips files that do not contain the node's port. This keeps a syntax error in an
// unrelated file from blocking the undo.
func (r record) removeMirrors(remove func(text string) (string, error), paths ...string) ([]Change, error) {
	return r.revert(func(text string) (string, error) {
		for _, address := range r.Mirrors {
			if strings.Contains(text, address[strings.LastIndex(address, ":")+1:]) {
				return remove(text)
			}
		}
		return text, nil
	}, paths...)
}

// PlanUndo returns the changes that remove the node from the engine's files, preserving all other settings. It also
// removes manually added entries for the node. Otherwise, any user could impersonate the node by listening on its port
// once the port is free.
//
// PlanUndo returns no changes if Apply has never run. It fails while fast start or the proxy is set up.
func (e Engine) PlanUndo() ([]Change, error) {
	if f, ok := e.FastStart(); ok && f.IsSetUp() {
		return nil, fmt.Errorf("%s is still using fast start: run p2pctl setup %[1]s --fast-start --undo first", e.Name)
	}
	if e.Name == "docker" && UsesProxy() {
		return nil, errors.New("docker is still using the registry proxy: run p2pctl setup docker --proxy --undo first")
	}

	r, file, err := e.readRecord()
	if err != nil || !file.Exists {
		return nil, err
	}

	var changes changeList
	if changes, err = e.planUndo(e, r); err != nil || e.IsHostsDir {
		return changes, err
	}
	if err := changes.undoHosted(e); err != nil {
		return nil, err
	}
	err = changes.removeUnusedCertificate(e)
	return changes.effective(), err
}

// Undo writes the changes from PlanUndo, deletes the record, and reloads the engine if necessary. If the reload fails,
// Undo returns an error, but the files are still restored. The exception is a running Docker that keeps using the node:
// its files stay unchanged, because that is unsafe without Docker Hub's hosts.toml.
func (e Engine) Undo(ctx context.Context, changes []Change) error {
	var reloadErr error
	for _, c := range changes {
		if e.beforeUndo != nil && needReload([]Change{c}) {
			reloadErr = e.beforeUndo(ctx, e, c)
			if reloadErr != nil && e.dockerListsNode(ctx) {
				err := reversed([]Change{c})[0].write() // beforeUndo writes the file even if c does not change it
				return errors.Join(fmt.Errorf("the mirror was not removed, because Docker did not reload: %w; "+
					"check Docker's log, or specify another command with --reload", reloadErr), err)
			}
		}

		if err := c.write(); err != nil {
			return err
		}
	}

	r, _, _ := e.readRecord() // PlanUndo has checked the record
	if err := (Change{Path: e.recordPath()}).write(); err != nil {
		return err
	}
	for _, dir := range slices.Backward(r.Directories) {
		_ = syscall.Rmdir(dir) // fails if the directory is in use
	}

	if e.beforeUndo == nil && needReload(changes) {
		reloadErr = e.reload(ctx)
	}
	if reloadErr != nil {
		return fmt.Errorf("the original files were restored, but %s needs a restart: %w", e.Name, reloadErr)
	}

	return nil
}
