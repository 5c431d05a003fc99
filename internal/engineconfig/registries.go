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

	"github.com/BurntSushi/toml"
)

const dropInHeader = `# Written by p2pctl setup. Each entry replaces the entry with the same prefix in other files, and has a copy of its keys.
# Run p2pctl setup again after you have changed such an entry.
`

// registryNames returns the upstreams that Podman and CRI-O can mirror. The name becomes part of a path, which cannot
// have a port.
func registryNames(upstreams []string) []string {
	return slices.DeleteFunc(slices.Clone(upstreams), func(name string) bool { return strings.Contains(name, ":") })
}

// dropInOf returns the path of the file that setup writes. Its name sorts last, because the last file wins.
func dropInOf(e Engine) string { return filepath.Join(e.Dir, "registries.conf.d", "zz-pullonce.conf") }

// otherRegistriesFiles returns the paths of the operator's files, in the order in which the engine reads them.
func otherRegistriesFiles(e Engine) []string {
	paths, _ := filepath.Glob(filepath.Join(e.Dir, "registries.conf.d", "*.conf"))
	paths = slices.DeleteFunc(paths, func(path string) bool { return path == dropInOf(e) })
	return append([]string{filepath.Join(e.Dir, "registries.conf")}, paths...)
}

func mirrorsOf(entry table) []table { return slices.Clone(tables(entry["mirror"])) }

func locationOf(t table) string {
	location, _ := t["location"].(string)
	return location
}

// serves reports whether a mirror's location is the node, with or without the upstream's name as its path.
func (m Mirror) serves(upstream, location string) bool {
	return m.isAt(strings.TrimSuffix(location, "/"+upstream))
}

// planRegistries returns the change that writes a file into registries.conf.d. The file makes m the
// first mirror of each upstream for Podman and CRI-O.
func planRegistries(e Engine, m Mirror) ([]Change, error) {
	path := dropInOf(e)
	existing, err := readRegistries(otherRegistriesFiles(e))
	if err != nil {
		return nil, err
	}
	var entries []map[string]any
	for _, name := range registryNames(m.all()) {
		entry := map[string]any{"location": name}
		maps.Copy(entry, entryFor(existing, name))
		others := slices.DeleteFunc(mirrorsOf(entry), func(t table) bool { return m.serves(name, locationOf(t)) })
		mirrors := append([]table{{"location": m.Address + "/" + name, "insecure": true}}, others...)
		entry["prefix"], entry["mirror"] = name, mirrors
		// A mirror must not bypass an operator who has blocked the registry, or has redirected it to another one.
		if blocked, _ := entry["blocked"].(bool); blocked || entry["location"] != name {
			if !m.requires(name) {
				continue
			}
			return nil, fmt.Errorf("%s is blocked or redirected in %s: add the mirrors by hand", name, e.Dir)
		}
		entries = append(entries, entry)
	}
	c, err := edit(path, func(string) (string, error) {
		raw, err := toml.Marshal(map[string]any{"registry": entries})
		return dropInHeader + string(raw), err
	})
	return []Change{c}, err
}

// undoRegistries returns the changes that remove the entries that planRegistries has written, and the node from the
// mirrors in the operator's files.
func undoRegistries(e Engine, r record) ([]Change, error) {
	hasNode := func(entry table) bool {
		return slices.ContainsFunc(mirrorsOf(entry), func(t table) bool { return r.isNode(locationOf(t)) })
	}
	// Remove whole entries, because a copy of the operator's entry would hide later changes to the original.
	own, err := r.revert(func(text string) (string, error) {
		var all table
		if _, err := toml.Decode(text, &all); err != nil {
			return "", err
		}
		entries, inEntry := tables(all["registry"]), false
		return withoutSections(strings.TrimPrefix(text, dropInHeader), func(s section) bool {
			if s.header[0] != "registry" {
				return false
			}
			if len(s.header) == 1 {
				inEntry, entries = hasNode(entries[0]), entries[1:]
			}
			return inEntry
		})
	}, dropInOf(e))
	if err != nil {
		return nil, err
	}
	others, err := r.removeMirrors(func(text string) (string, error) {
		text, err := withoutSections(text, func(s section) bool {
			return s.header.String() == "registry.mirror" && r.isNode(locationOf(s.values))
		})
		var all table
		_, _ = toml.Decode(text, &all) // err has the syntax error
		if slices.ContainsFunc(tables(all["registry"]), hasNode) {
			return "", errByHand
		}
		return text, err
	}, otherRegistriesFiles(e)...)
	return append(own, others...), err
}

// entryFor returns the entry for a registry: the one with its name, or else the longest wildcard that matches, or nil.
func entryFor(entries map[string]map[string]any, name string) map[string]any {
	entry := entries[name]
	for entry == nil && name != "" {
		_, name, _ = strings.Cut(name, ".")
		entry = entries["*."+name]
	}
	return entry
}

// readRegistries returns the [[registry]] entries of files by prefix. Later files win.
func readRegistries(paths []string) (map[string]map[string]any, error) {
	entries := map[string]map[string]any{}
	for _, path := range paths {
		var config struct {
			Registry   []map[string]any
			Registries map[string]any
		}
		file, err := read(path)
		if err := cmp.Or(err, inFile(path, toml.Unmarshal([]byte(file.Text), &config))); err != nil {
			return nil, err
		}
		if len(config.Registries) > 0 {
			return nil, inFile(path, errors.New("convert it to version 2 first: see man containers-registries.conf"))
		}
		for _, entry := range config.Registry {
			prefix, _ := entry["prefix"].(string)
			entries[cmp.Or(prefix, locationOf(entry))] = entry
		}
	}
	return entries, nil
}

// checkPodman returns nil if podman reports m as the first mirror of each upstream.
func checkPodman(ctx context.Context, _ Engine, m Mirror) error {
	out, err := output(ctx, "podman", "info", "--format", "{{json .Registries}}")
	if err != nil {
		return err
	}
	return CheckPodmanRegistries(out, m)
}

// CheckPodmanRegistries is Check for a caller that has the field "registries" of Podman's info.
func CheckPodmanRegistries(response []byte, m Mirror) error {
	var registries map[string]json.RawMessage // the key "search" has another type
	if err := json.Unmarshal(response, &registries); err != nil {
		return err
	}
	for _, name := range registryNames(m.Upstreams) {
		var r struct{ Mirrors []struct{ Location string } }
		if json.Unmarshal(registries[name], &r) != nil ||
			len(r.Mirrors) == 0 || !m.serves(name, r.Mirrors[0].Location) {
			return fmt.Errorf("%w for %s", ErrInactive, name)
		}
	}
	return nil
}

// checkCRIO returns nil if CRI-O is running and its files have m as the first mirror of each upstream. CRI-O does not
// report its mirrors.
func checkCRIO(ctx context.Context, e Engine, m Mirror) error {
	if _, err := criStatus(ctx, e.Socket); err != nil {
		return err
	}
	return checkRegistriesFiles(e, m)
}

// checkRegistriesFiles returns ErrInactive unless the registries.conf files list m as the first mirror of each
// upstream.
func checkRegistriesFiles(e Engine, m Mirror) error {
	entries, err := readRegistries(append(otherRegistriesFiles(e), dropInOf(e)))
	if err != nil {
		return err
	}
	for _, name := range registryNames(m.Upstreams) {
		if mirrors := mirrorsOf(entries[name]); len(mirrors) == 0 || !m.serves(name, locationOf(mirrors[0])) {
			return fmt.Errorf("%w for %s", ErrInactive, name)
		}
	}
	return nil
}
