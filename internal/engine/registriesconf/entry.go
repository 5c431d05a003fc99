// Package registriesconf interprets registries.conf, the file that tells Podman, Buildah, Skopeo and CRI-O where to
// pull from, and derives entries that add a mirror to it.
//
// These engines use only the entry with the longest matching prefix, and an entry replaces any earlier one that has the
// same prefix. A derived entry must therefore repeat the operator's settings, and each longer prefix needs an entry of
// its own. The package writes no files. Its values may be read concurrently.
package registriesconf

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// An Entry is a [[registry]] table or one of its [[registry.mirror]] tables. It is a map so that copies keep the keys
// that this package does not know. A nil Entry has the default settings.
type Entry map[string]any

// Location returns the address from which the engine pulls, or "".
func (e Entry) Location() string {
	location, _ := e["location"].(string)
	return strings.TrimRight(location, "/") // engines ignore trailing slashes
}

// IsBlocked reports whether the entry forbids pulls from its location. It does not apply to the entry's mirrors.
func (e Entry) IsBlocked() bool { return e["blocked"] == true }

// IsInsecure reports whether the entry allows plain HTTP and unverified certificates.
func (e Entry) IsInsecure() bool { return e["insecure"] == true }

// Redirects reports whether the entry makes the engine pull the names that start with prefix from another location.
func (e Entry) Redirects(prefix string) bool { return e.Location() != "" && e.Location() != prefix }

// Mirrors returns the entry's mirrors, in the order that the engine tries them.
func (e Entry) Mirrors() (mirrors []Entry) {
	switch listed := e["mirror"].(type) {
	case []Entry:
		return slices.Clone(listed)
	case []map[string]any:
		for _, mirror := range listed {
			mirrors = append(mirrors, mirror)
		}
	case []any: // inline tables
		for _, element := range listed {
			if mirror, isTable := element.(map[string]any); isTable {
				mirrors = append(mirrors, mirror)
			}
		}
	}
	return mirrors
}

// FirstSource returns the location that the engine tries first.
func (e Entry) FirstSource() string { return append(e.Mirrors(), e)[0].Location() }

// WithMirrors returns a copy of the entry that applies to prefix, pulls from it, and has exactly the given mirrors. If
// the entry restricts its mirrors to pulls by digest, the copy restricts all but the first.
func (e Entry) WithMirrors(prefix string, first Entry, others ...Entry) Entry {
	derived := Entry{}
	maps.Copy(derived, e)
	derived["prefix"] = prefix
	derived["location"] = prefix

	const digestOnly = "mirror-by-digest-only"
	mirrors := []Entry{first}
	for _, mirror := range others {
		if e[digestOnly] == true {
			mirror = maps.Clone(mirror)
			mirror["pull-from-mirror"] = "digest-only"
		}
		mirrors = append(mirrors, mirror)
	}

	delete(derived, digestOnly)
	derived["mirror"] = mirrors
	return derived
}

// IsPlain reports whether the entry for prefix sets nothing, so that replacing it loses nothing.
func (e Entry) IsPlain(prefix string) bool {
	for key := range e {
		if key != "prefix" && key != "location" {
			return false
		}
	}
	return !e.Redirects(prefix)
}

// Entries maps prefixes to their entries.
type Entries map[string]Entry

// Parse returns the entries in the text of one file.
func Parse(text string) (Entries, error) {
	var config struct {
		Registry   []Entry
		Registries map[string]any
	}
	if err := toml.Unmarshal([]byte(text), &config); err != nil {
		return nil, err
	}
	if len(config.Registries) > 0 {
		return nil, errors.New("the version 1 format is not supported: " +
			"convert the file to version 2 first; see man containers-registries.conf")
	}

	entries := Entries{}
	for _, entry := range slices.Backward(config.Registry) { // within a file, the first entry for a prefix applies
		prefix, _ := entry["prefix"].(string)
		entries[cmp.Or(strings.TrimRight(prefix, "/"), entry.Location())] = entry
	}
	return entries, nil
}

// Format returns the text of a file that has the given entries.
func Format(entries []Entry) (string, error) {
	raw, err := toml.Marshal(map[string]any{"registry": entries})
	return string(raw), err
}
