package engineconfig

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
	"golang.org/x/net/http/httpproxy"
)

const dropInHeader = `# Written by p2pctl setup. Each entry replaces the entry with the same prefix in other files, and has a copy of its keys.
# Run p2pctl setup again after you have changed such an entry.
`

// unmirroredReason explains why Podman and CRI-O cannot use the node as a mirror for registry, or returns "".
func unmirroredReason(e Engine, registry string) string {
	if strings.Contains(registry, ":") {
		return "this engine cannot use the mirror for a registry whose name includes a port"
	}
	if policy := gpgPolicy(e, registry); policy != "" {
		return policy + " requires GPG signatures, which the engine cannot find through a mirror"
	}
	if file := podman6Entry(e, registry); file != "" {
		return file + " has an entry for this registry, which a mirror would override in Podman 6"
	}
	return ""
}

// podman6Entry returns the path of a file that only Podman 6 reads and that has an entry for registry, or "" if there
// is none. Setup's drop-in would replace that entry. Setup cannot copy it, because it may apply only to some users. See
// containers-config(5).
func podman6Entry(e Engine, registry string) string {
	vendor := filepath.Join(e.Dir, "../../usr/share/containers")
	patterns := []string{filepath.Join(vendor, "registries.conf"), filepath.Join(vendor, "registries.conf.d/*.conf")}
	for _, dir := range []string{vendor, e.Dir} {
		for _, users := range []string{"rootful.conf.d", "rootless.conf.d", "rootless.conf.d/*"} {
			patterns = append(patterns, filepath.Join(dir, "registries."+users, "*.conf"))
		}
	}

	for _, pattern := range patterns {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			if name, isVendors := strings.CutPrefix(path, vendor); isVendors && exists(e.Dir+name) {
				continue // the operator's file replaces the vendor's
			}

			entries, _ := readRegistries([]string{path}, read) // with an invalid file, Podman 6 pulls nothing
			if entryFor(entries, registry) != nil {
				return path
			}
		}
	}
	return ""
}

// registryNames returns the upstreams that Podman and CRI-O can mirror.
func registryNames(e Engine, upstreams []string) []string {
	return slices.DeleteFunc(slices.Clone(upstreams), func(name string) bool { return unmirroredReason(e, name) != "" })
}

// dropInOf returns the path of the drop-in that setup writes. The name sorts last, because later files take precedence.
func dropInOf(e Engine) string { return filepath.Join(e.Dir, "registries.conf.d", "zz-pullonce.conf") }

// otherRegistriesFiles returns the operator's registries.conf files, in the order that the engine reads them.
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

// serves reports whether a mirror location points to the node. The location may end in "/" + upstream.
func (m Mirror) serves(upstream, location string) bool {
	return m.isAt(strings.TrimSuffix(location, "/"+upstream))
}

// planRegistries returns the changes that make m the first mirror of each upstream for Podman and CRI-O.
func planRegistries(_ context.Context, e Engine, m Mirror) ([]Change, error) {
	existing, err := readRegistries(otherRegistriesFiles(e), read)
	if err != nil {
		return nil, err
	}

	var entries []table
	var mirrored []string
	for _, name := range registryNames(e, m.all()) {
		entry, err := withMirror(entryFor(existing, name), name, m)
		if err != nil && m.requires(name) {
			return nil, inFile(e.Dir, err)
		}
		if err == nil {
			entries = append(entries, entry)
			mirrored = append(mirrored, name)
		}
	}

	signatures, err := planSignatures(e, m, mirrored)
	if err != nil {
		return nil, err
	}

	c, err := edit(dropInOf(e), func(string) (string, error) {
		raw, err := toml.Marshal(table{"registry": entries})
		return dropInHeader + string(raw), err
	})
	return []Change{signatures, c}, err
}

// withMirror returns a copy of the operator's registries.conf entry, with m as the first mirror. The entry may be nil.
func withMirror(own table, registry string, m Mirror) (table, error) {
	entry := table{"location": registry}
	maps.Copy(entry, own)

	// The mirror must not circumvent a block or redirect configured by the operator.
	if blocksOrRedirects(own, registry) {
		return nil, fmt.Errorf("the registry configuration blocks or redirects %s: add the mirrors manually", registry)
	}

	others := slices.DeleteFunc(mirrorsOf(entry), func(t table) bool { return m.serves(registry, locationOf(t)) })
	entry["prefix"] = registry
	entry["mirror"] = append([]table{{"location": m.Address + "/" + registry, "insecure": true}}, others...)
	return entry, nil
}

func blocksOrRedirects(entry table, registry string) bool {
	if location, isSet := entry["location"].(string); isSet && strings.TrimRight(location, "/") != registry {
		return true
	}
	blocked, _ := entry["blocked"].(bool)
	return blocked
}

// undoRegistries returns the changes that revert planRegistries. They also remove the node from any mirror lists in the
// operator's files.
func undoRegistries(e Engine, r record) ([]Change, error) {
	hasNode := func(entry table) bool {
		return slices.ContainsFunc(mirrorsOf(entry), func(t table) bool { return r.isNode(locationOf(t)) })
	}

	// Remove entire entries from the drop-in. They are copies of the operator's entries, and would override later edits
	// to the originals.
	own, err := r.revert(func(text string) (string, error) {
		var all table
		if _, err := toml.Decode(text, &all); err != nil {
			return "", err
		}

		entries := tables(all["registry"])
		inEntry := false
		return withoutSections(strings.TrimPrefix(text, dropInHeader), func(s section) bool {
			if s.header[0] != "registry" {
				return false
			}
			if len(s.header) == 1 {
				inEntry = hasNode(entries[0])
				entries = entries[1:]
			}
			return inEntry
		})
	}, dropInOf(e))
	if err != nil {
		return nil, err
	}

	signatures, err := r.revert(func(string) (string, error) { return "", nil }, signaturesFileOf(e))
	if err != nil {
		return nil, err
	}

	others, err := r.removeMirrors(func(text string) (string, error) {
		text, err := withoutSections(text, func(s section) bool {
			return s.header.String() == "registry.mirror" && r.isNode(locationOf(s.values))
		})

		var all table
		_, _ = toml.Decode(text, &all) // withoutSections reports syntax errors
		if slices.ContainsFunc(tables(all["registry"]), hasNode) {
			return "", errManualEdit
		}
		return text, err
	}, otherRegistriesFiles(e)...)

	return slices.Concat(own, signatures, others), err
}

// entryFor returns the entry for name. If there is no exact match, it returns the most specific wildcard entry, or the
// zero value.
func entryFor[T any](entries map[string]T, name string) T {
	entry, found := entries[name]
	for !found && name != "" {
		_, name, _ = strings.Cut(name, ".")
		entry, found = entries["*."+name]
	}
	return entry
}

// readRegistries returns the [[registry]] entries in the given files, keyed by prefix. Later files take precedence.
func readRegistries(paths []string, read func(string) (Content, error)) (map[string]table, error) {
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
			return nil, inFile(path, errors.New("the version 1 format is not supported: "+
				"convert the file to version 2 first; see man containers-registries.conf"))
		}

		for _, entry := range config.Registry {
			prefix, _ := entry["prefix"].(string)
			prefix = strings.TrimRight(cmp.Or(prefix, locationOf(entry)), "/") // engines ignore trailing slashes
			entries[prefix] = entry
		}
	}

	return entries, nil
}

// checkPodman returns nil if podman reports m as the first mirror of each upstream.
func checkPodman(ctx context.Context, e Engine, m Mirror) error {
	out, err := output(ctx, "podman", "info", "--format", "{{json .Registries}}")
	if err != nil {
		return err
	}

	err = e.CheckPodmanRegistries(out, m)
	if errors.Is(err, ErrInactive) {
		return fmt.Errorf("%w%s", err, overrideAdvice(e))
	}
	return err
}

// overrideAdvice returns a suffix for an error message if the current user has a registries.conf, or "" otherwise. That
// file makes Podman ignore the system's registries.conf and its drop-ins.
func overrideAdvice(e Engine) string {
	home, err := os.UserHomeDir()
	path := filepath.Join(home, ".config/containers/registries.conf")
	if err != nil || !exists(path) {
		return ""
	}
	return fmt.Sprintf("; %s overrides the mirror: move its settings to %s, and delete it",
		path, filepath.Join(e.Dir, "registries.conf"))
}

// ManualReload returns the step that the operator must take after the engine's files change, or "" if there is none.
func (e Engine) ManualReload() string {
	if e.Name != "podman" {
		return ""
	}
	return "A running Podman API service keeps its old settings. To reload them, run sudo systemctl try-restart " +
		"podman.service after this command. For a rootless service, run systemctl --user try-restart podman.service."
}

// CheckPodmanRegistries is like Check, but takes the "registries" field of Podman's info response instead of querying
// Podman.
func (e Engine) CheckPodmanRegistries(response []byte, m Mirror) error {
	var registries map[string]json.RawMessage // the "search" value has a different type
	if err := json.Unmarshal(response, &registries); err != nil {
		return err
	}

	for _, name := range registryNames(e, m.Upstreams) {
		var r struct{ Mirrors []struct{ Location string } }
		if json.Unmarshal(registries[name], &r) != nil ||
			len(r.Mirrors) == 0 || !m.serves(name, r.Mirrors[0].Location) {
			return fmt.Errorf("%w for %s", ErrInactive, name)
		}
	}
	return nil
}

// reloadActiveCRIO makes a running CRI-O read the files that it shares with Podman.
func reloadActiveCRIO(ctx context.Context) error {
	if !isActive(ctx, "crio") {
		return nil
	}
	_, err := output(ctx, "systemctl", "reload", "crio")
	return err
}

// checkCRIO returns nil if CRI-O is running. CRI-O does not report its mirrors.
func checkCRIO(ctx context.Context, e Engine, _ Mirror) error {
	_, err := criStatus(ctx, e.Socket)
	return err
}

func inspectRegistries(ctx context.Context, e Engine, m Mirror) (prober, error) {
	if err := e.Check(ctx, Mirror{}); err != nil { // an empty Mirror only checks that the engine responds
		return prober{}, err
	}

	existing, err := readRegistries(otherRegistriesFiles(e), read)
	p := prober{probe: probePodman, advice: overrideAdvice(e)}
	proxy := *httpproxy.FromEnvironment()
	if e.Socket != "" {
		p.probe = e.probeCRI
		proxy = unitProxy(ctx, "crio.service")
	}

	if existing[m.hostedAddress()] != nil {
		p.ownNames = e.resolvedLocally(m, m.hostedAddress())
	}

	p.settings = func(registry string) registrySettings {
		caFile := func(host string) string { return findCA(host, filepath.Join(e.Dir, "certs.d"), dockerCertsDir) }
		return registrySettings{proxy: proxy, mirrors: mirrorURLs(entryFor(existing, registry), m), caFile: caFile}
	}

	p.expect = func(registry string) Route {
		own := entryFor(existing, registry)
		reason := unmirroredReason(e, registry)
		if _, err := withMirror(own, registry, m); err != nil {
			reason = err.Error()
		}

		isManual := slices.ContainsFunc(mirrorsOf(own), func(t table) bool { return m.serves(registry, locationOf(t)) })
		if reason != "" && !isManual {
			return Route{Registry: registry, Coverage: BypassesFarm, Reason: reason}
		}
		reason = e.Name + " does not send credentials to mirrors, so it bypasses the farm for private images that " +
			"are not shared"
		return Route{Registry: registry, Coverage: PublicOnly, Reason: reason}
	}

	return p, err
}

// mirrorURLs returns the URLs of the mirrors in a registries.conf entry, excluding the node. It inserts /v2/ before any
// path, to match the format of an upstream's url setting.
func mirrorURLs(entry table, m Mirror) (urls []string) {
	for _, mirror := range mirrorsOf(entry) {
		location := locationOf(mirror)
		if m.isInURL(location) {
			continue
		}

		location = strings.Replace(location, "/", "/v2/", 1)
		urls = append(urls, "https://"+location)
		if insecure, _ := mirror["insecure"].(bool); insecure {
			urls = append(urls, "http://"+location)
		}
	}
	return urls
}

func probePodman(ctx context.Context, m Mirror, registry string) error {
	return probe(ctx, m, registry, func(ctx context.Context, image string, begin func()) error {
		return pullWithCLI(ctx, nil, "{}", begin, func(file string) []string {
			return []string{"podman", "pull", "--authfile", file, image}
		})
	})
}
