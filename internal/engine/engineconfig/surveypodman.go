package engineconfig

import (
	"io/fs"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// registries surveys Podman or CRI-O. It omits a blocked registry, unless the engine still pulls it from the node.
func (v surveyor) registries(e Engine) (c imageapi.Coverage) {
	files, err := v.podmanFiles(e)
	if _, ownErr := v.readRegistries(dropInOf(e)); err != nil || ownErr != nil {
		return v.unknown()
	}

	for _, registry := range v.mirror.Upstreams {
		entry := registriesconf.Lookup(files.effective, registry)
		if v.mirror.isInURL(entry.FirstSource()) {
			c.PublicOnly = append(c.PublicOnly, registry)
		} else if !entry.IsBlocked() {
			c.None = append(c.None, registry)
		}
	}
	return c
}

// setupSkippedHub reports whether setup wrote the drop-in without Docker Hub, as it does if a policy requires GPG
// signatures. The engine then has no Docker Hub mirror to lose. If the operator's own entry has taken the
// node's place, the mirror counts as lost.
func (v surveyor) setupSkippedHub(e Engine) bool {
	file, _ := v.read(dropInOf(e))
	files, _ := v.podmanFiles(e) // registries reports errors as unknown coverage
	isSkipped := dropInComment.MatchString(file.Text) && files.mirrored[oci.DockerHub] == nil
	return isSkipped && !slices.Contains(v.replacedInPodman(e), oci.DockerHub)
}

// replacedInPodman returns the registries and namespaces for which the operator's own entry has taken the node's place
// in an engine that is set up.
func (v surveyor) replacedInPodman(e Engine) (prefixes []string) {
	files, err := v.podmanFiles(e)
	if err != nil || !v.hasAny(e.recordPath()) {
		return nil
	}

	for _, registry := range v.mirror.Upstreams {
		prefixes = append(prefixes, files.bypassedNamespaces(registry, v.mirror)...)

		entry, _ := files.effective.For(registry)
		if newer, _ := files.podman6Entry(registry); newer != nil && files.mirrored[registry] == nil {
			entry = newer
		}
		if !entry.IsPlain(registry) && !entry.IsBlocked() && !v.mirror.isInURL(entry.FirstSource()) {
			prefixes = append(prefixes, registry)
		}
	}
	return prefixes
}

// CheckOverrides returns a *ManualSetupError if the drop-in for Podman and CRI-O overrides a block or redirect that the
// operator added after setup. It returns nil if the engine has no such drop-in, or if a file cannot be read.
func (e Engine) CheckOverrides() error { return localFiles().checkOverrides(e) }

func (v surveyor) checkOverrides(e Engine) error {
	files, err := v.podmanFiles(e)
	if err != nil {
		return nil //nolint:nilerr // the coverage is unknown, which is reported separately
	}

	var overridden []string
	for _, prefix := range slices.Sorted(maps.Keys(files.mirrored)) {
		own, name := files.operators.For(prefix)
		newer, _ := files.podman6Entry(prefix)
		forbids := func(entry registriesconf.Entry) bool { return entry.IsBlocked() || entry.Redirects(name) }

		isEffective := reflect.DeepEqual(files.effective[prefix], files.mirrored[prefix])
		if isEffective && name == prefix && (forbids(own) || forbids(newer)) {
			overridden = append(overridden, prefix)
		}
	}
	if len(overridden) == 0 {
		return nil
	}

	return &ManualSetupError{
		Cause: mirrorsDropIn + " overrides a block or redirect for " + strings.Join(overridden, ", "),
		Fix:   setupAgain(e),
	}
}

func setupAgain(e Engine) string { return "run sudo p2pctl setup " + e.Name }

// outdatedPodman is like outdatedDocker for Podman and CRI-O.
func (v surveyor) outdatedPodman(e Engine) (problem, notice string) {
	files, err := v.podmanFiles(e)
	if err != nil {
		return "", ""
	}

	m := v.mirror
	var bypassed []string
	lacksCertificate := false
	for _, registry := range m.Upstreams {
		first := files.effective[registry].FirstSource()
		if !m.isInURL(first) {
			continue
		}

		bypassed = append(bypassed, files.bypassedNamespaces(registry, m)...)
		address, _, _ := strings.Cut(first, "/")
		lacksCertificate = lacksCertificate || v.isMissing(podmanCertificate(e, address))
	}

	hasCertificate := !m.LacksTLS && sharesFilesWithNode(fs.Stat(v.files, fsName(nodeConfigDir)))
	switch {
	case m.HostedPrefix != "" && allowsHTTP(files.effective, m.HostedPrefix):
		return e.Name + " can send passwords for " + m.HostedPrefix + " in plain HTTP to an address from DNS: " +
			setupAgain(e) + " --hosted, and remove insecure = true from that name's entries", ""
	case len(bypassed) > 0:
		return "", "an entry in registries.conf makes " + e.Name + " ignore pins and blocks for " +
			summarizeNames(bypassed) + ": " + setupAgain(e)
	case lacksCertificate && hasCertificate && e.Name == "podman":
		return "", "podman ignores pins and blocks if it runs with --tls-verify=true: " + setupAgain(e)
	}
	return "", ""
}

// allowsHTTP reports whether an entry allows plain HTTP for host, on any port.
func allowsHTTP(entries registriesconf.Entries, host string) bool {
	for _, entry := range entries {
		name, _, _ := strings.Cut(registryOf(entry.Location()), ":")
		if name == host && entry.IsInsecure() {
			return true
		}
	}
	return false
}
