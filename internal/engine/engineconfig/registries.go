package engineconfig

import (
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	dropInHeader = `# Written by p2pctl setup. Each entry replaces the entry with the same prefix in other files, and has a copy of its keys.
# Run the same setup again after you edit this file, or it will no longer follow changes to those entries.
`
	portsHeader = "# Written by p2pctl setup. These registries share a host name with one that has a mirror.\n"
)

// dropInComment matches the header of mirrorsDropIn, whose second line differs between releases.
var dropInComment = regexp.MustCompile(`\A# Written by p2pctl setup\..*\n# Run .* setup again.*\n`)

// registryOf returns the registry in a prefix such as ghcr.io:443/team.
func registryOf(prefix string) string {
	registry, _, _ := strings.Cut(registriesconf.WithoutDefaultPort(prefix), "/")
	return registry
}

// unmirroredReason explains why Podman and CRI-O cannot use the node as a mirror for prefix, or returns "".
func (f podmanFiles) unmirroredReason(e Engine, prefix string) string {
	if strings.Contains(registryOf(prefix), ":") {
		return "this engine cannot use the mirror for a registry whose name includes a port"
	}

	host, _, _ := strings.Cut(prefix, "/")
	if policy := gpgPolicy(e, host); policy != "" {
		return policy + " requires GPG signatures, which the engine cannot find through a mirror"
	}
	if _, file := f.podman6Entry(prefix); file != "" {
		return file + " has an entry for this registry, which a mirror would override in Podman 6"
	}
	return ""
}

// skipReason is like unmirroredReason, but also covers the operator's blocks and redirects, which a mirror must not
// circumvent.
func (f podmanFiles) skipReason(e Engine, prefix string) string {
	switch own, name := f.operators.For(prefix); {
	case own.IsBlocked():
		return "the registry configuration blocks it, so these pulls fail"
	case own.Redirects(name):
		return "the registry configuration redirects it to " + own.Location()
	}
	return f.unmirroredReason(e, prefix)
}

// serves reports whether a mirror location points to the node. The location may end in "/" + upstream.
func (m Mirror) serves(upstream, location string) bool {
	return m.isAt(strings.TrimSuffix(location, "/"+upstream))
}

// planRegistries returns the changes that make m the first mirror of each upstream for Podman and CRI-O.
func planRegistries(_ context.Context, e Engine, m Mirror) ([]Change, error) {
	files, err := localFiles().podmanFiles(e)
	if err != nil {
		return nil, err
	}

	r, _, err := e.readRecord()
	if err != nil {
		return nil, err
	}
	blocked := files.blockedFallbacks(r)

	// The certificate comes first, because the mirrors need it.
	var changes changeList
	address := e.podmanAddress(m)
	if err := changes.trustNodeInPodman(e, m, address); err != nil {
		return nil, err
	}

	var entries, exemptions []registriesconf.Entry
	var mirrored []string
	for _, registry := range m.all() {
		own, _ := files.operators.For(registry)
		if own.Redirects(registry) && m.requires(registry) && files.unmirroredReason(e, registry) == "" {
			return nil, inFile(e.Dir, fmt.Errorf("the registry configuration redirects %s: remove the redirect, "+
				"and set the upstream's url in p2pd.yaml instead", registry))
		}

		derived := files.entriesWithNode(e, registry, address, m)
		if len(derived) == 0 {
			continue
		}
		for _, entry := range derived {
			if slices.Contains(blocked, entry.Location()) || slices.Contains(blocked, registry) {
				entry["blocked"] = true
			}
		}
		entries = append(entries, derived...)
		mirrored = append(mirrored, registry)
		if derived[0].Location() == registry {
			addresses := files.knownAddresses(e, registry, m)
			exemptions = append(exemptions, files.allOperators().Exemptions(registry, addresses)...)
		}
	}

	signatures, err := planSignatures(e, address, mirrored)
	if err != nil {
		return nil, err
	}
	changes.add(signatures)

	if err := changes.setDropIn(e.dropIn(portsDropIn), portsHeader, exemptions); err != nil {
		return nil, err
	}
	c, err := edit(dropInOf(e), func(string) (string, error) {
		text, err := registriesconf.Format(entries)
		return dropInHeader + text, err
	})
	return append(changes, c), err
}

// entriesWithNode returns copies of the entries that apply to a registry's images, with the node at address as their
// first mirror. It omits the entries that setup must not replace.
func (f podmanFiles) entriesWithNode(e Engine, registry, address string, m Mirror) (entries []registriesconf.Entry) {
	if strings.Contains(registry, ":") {
		return nil
	}

	for _, prefix := range f.operators.Prefixes(registry) {
		own, name := f.operators.For(prefix)
		if f.skipReason(e, prefix) != "" || f.skipReason(e, name) != "" || m.leavesAlone(name, f.settings(name, m)) {
			continue
		}

		node := registriesconf.Entry{
			"location": address + "/" + registriesconf.WithoutDefaultPort(prefix),
			"insecure": true, // pins must still apply if the node loses its certificate
		}
		others := slices.DeleteFunc(own.Mirrors(), func(t registriesconf.Entry) bool { return m.isInURL(t.Location()) })
		entries = append(entries, own.WithMirrors(prefix, node, others...))
	}
	return entries
}

// blockedFallbacks returns the sorted prefixes for which the operator has edited the drop-in to prevent direct pulls.
func (f podmanFiles) blockedFallbacks(r record) []string {
	blocked := slices.DeleteFunc(slices.Clone(r.BlockedFallbacks), func(prefix string) bool {
		return f.mirrored[prefix] != nil // the file decides
	})
	for prefix, entry := range f.mirrored {
		if entry.IsBlocked() {
			blocked = append(blocked, prefix)
		}
	}
	slices.Sort(blocked)
	return blocked
}

// knownAddresses returns the registries that the engine is known to use, and the usual ports of host unless it is a
// public registry. Those on host need an exemption once host has an entry.
func (f podmanFiles) knownAddresses(e Engine, host string, m Mirror) []string {
	addresses := slices.Concat(m.all(), m.InUse)
	for prefix := range f.effective { // includes the results of earlier setups
		addresses = append(addresses, registryOf(prefix))
	}
	for _, root := range []string{e.Dir, e.etcPath("/etc/docker")} {
		dirs, _ := filepath.Glob(filepath.Join(root, "certs.d", host+":*"))
		for _, dir := range dirs {
			addresses = append(addresses, filepath.Base(dir))
		}
	}

	if !slices.Contains(oci.BuiltinUpstreams(), oci.CanonicalUpstream(host)) {
		addresses = append(addresses, registriesconf.UsualAddresses(host)...)
	}
	return addresses
}

// setDropIn adds the change that makes a drop-in contain exactly the given entries. Without entries, it deletes the
// file.
func (l *changeList) setDropIn(path, header string, entries []registriesconf.Entry) error {
	return l.amend("", path, func(Content) (Content, error) {
		if len(entries) == 0 {
			return Content{}, nil
		}
		text, err := registriesconf.Format(entries)
		return Content{header + text, true}, err
	})
}

// undoRegistries returns the changes that revert planRegistries. They also remove the node from any mirror lists in the
// operator's files.
func undoRegistries(e Engine, r record) ([]Change, error) {
	isNode := func(mirror registriesconf.Entry) bool { return r.isNode(mirror.Location()) }
	hasNode := func(entry table) bool { return slices.ContainsFunc(registriesconf.Entry(entry).Mirrors(), isNode) }

	// Remove entire entries from the drop-in. They are copies of the operator's entries, and would override later edits
	// to the originals.
	own, err := r.revert(func(text string) (string, error) {
		var all table
		if _, err := toml.Decode(text, &all); err != nil {
			return "", err
		}

		entries := tables(all["registry"])
		inEntry := false
		return withoutSections(dropInComment.ReplaceAllString(text, ""), func(s section) bool {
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

	derived, err := r.revert(func(string) (string, error) { return "", nil },
		signaturesFileOf(e), e.dropIn(portsDropIn))
	if err != nil {
		return nil, err
	}

	files, _ := localFiles().podmanFiles(e) // an invalid file matters only if it lists the node
	others, err := r.removeMirrors(func(text string) (string, error) {
		text, err := withoutSections(text, func(s section) bool {
			return s.header.String() == "registry.mirror" && isNode(s.values)
		})

		var all table
		_, _ = toml.Decode(text, &all) // withoutSections reports syntax errors
		if slices.ContainsFunc(tables(all["registry"]), hasNode) {
			return "", errManualEdit
		}
		return text, err
	}, files.operatorsPaths...)
	if err != nil {
		return nil, err
	}

	changes := changeList(slices.Concat(own, derived, others))
	err = changes.removePodmanTrust(e, "*")
	return changes, err
}
