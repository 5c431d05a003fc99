package engineconfig

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/url"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	hubURL = "https://registry-1.docker.io"

	// managedMarker follows the header of each hosts.toml entry that setup derives from other settings.
	managedMarker = " # managed by p2pctl setup"
)

// A hubFile generates dockerd's hosts.toml for Docker Hub. Without this file, a loopback address in registry-mirrors
// stops Docker 28 and later from verifying Docker Hub's certificate. ADR 48 explains the entries and their order.
type hubFile struct {
	certsDir string
	mirrors  []daemonMirror
}

// A daemonMirror is an entry in registry-mirrors other than the node.
type daemonMirror struct {
	url        *url.URL
	isInsecure bool // covered by insecure-registries
}

// hostsWithHub is like hosts, but the returned tree can also plan Docker Hub's file. It may make DNS queries.
func (i dockerInfo) hostsWithHub(ctx context.Context, e Engine, m Mirror) hostsTree {
	file, _ := read(filepath.Join(e.Dir, daemonFile))
	addresses, _ := dockerMirrors(file.Text) // planDocker reports invalid files
	insecure := append(i.insecureRegistries(e), "127.0.0.0/8", "::1/128")

	tree := i.hosts(e)
	tree.hub = &hubFile{certsDir: tree.configPath}
	for _, address := range e.otherMirrors(addresses, m) {
		if target, err := parseMirror(address); err == nil {
			tree.hub.mirrors = append(tree.hub.mirrors, daemonMirror{target, insecure.covers(ctx, target.Host)})
		}
	}
	return tree
}

// needsHubFile reports whether setup should write Docker Hub's hosts.toml. It does not depend on the Docker version, so
// that upgrading Docker cannot expose the host. The file is skipped only if it would override insecure-registries.
func (i dockerInfo) needsHubFile(ctx context.Context, e Engine, m Mirror) bool {
	if i.isSnap() {
		return false
	}

	urls, _ := hosts(withoutManagedHosts(i.hosts(e).activeText(oci.DockerHub), m.isInURL))
	hasOtherHosts := len(slices.DeleteFunc(urls, m.isInURL)) > 0
	return hasOtherHosts || !i.isHubInsecure(ctx, e)
}

// isHubInsecure reports whether insecure-registries covers Docker Hub, or the server that replaces it in hosts.toml.
func (i dockerInfo) isHubInsecure(ctx context.Context, e Engine) bool {
	var file struct{ Server string }
	_, _ = toml.Decode(i.hosts(e).activeText(oci.DockerHub), &file) // Plan reports invalid files

	server, err := parseMirror(cmp.Or(file.Server, hubURL))
	return err == nil && i.insecureRegistries(e).covers(ctx, server.Host)
}

// edit returns the new text of the file. withNode adds the node as the first host. If the file already has the right
// settings, edit leaves its formatting unchanged, because another tool may manage it.
func (f *hubFile) edit(text string, m Mirror, withNode func(string) (string, error)) (string, error) {
	edited, err := withNode(withoutManagedHosts(text, m.isInURL))
	if err != nil {
		return "", err
	}

	edited, err = f.withManagedHosts(edited)
	if err != nil || haveSameSettings(text, edited) {
		return text, err
	}
	return edited, nil
}

// withManagedHosts appends the other mirrors, the push entry and the referrers entries to a hosts.toml whose first host
// is the node.
func (f *hubFile) withManagedHosts(text string) (string, error) {
	var root table
	if _, err := toml.Decode(text, &root); err != nil {
		return "", err
	}

	server, _ := root["server"].(string)
	capabilities, _ := root["capabilities"].([]any)
	delete(root, "server")
	delete(root, "host")

	urls, _ := hosts(text)
	mirrors := f.mirrors
	if len(urls) > 1 {
		mirrors = nil // the operator's hosts already override registry-mirrors
	}
	for _, mirror := range mirrors {
		settings := f.mirrorSettings(mirror, root)
		settings["capabilities"] = []string{"pull", "resolve"}
		text = appendManagedHost(text, mirror.url.String(), settings)
	}

	// The last entries have the default capabilities, which include "referrers" in the versions that support it. They
	// also include "push", so the registry must come first as the target for pushes.
	if len(capabilities) == 0 || slices.Contains(capabilities, "push") {
		root["capabilities"] = []string{"push"}
		text = appendManagedHost(text, cmp.Or(server, hubURL), root)
		text = appendManagedHost(text, strings.TrimSuffix(urls[0], "/")+"/v2", table{})
		for _, mirror := range mirrors {
			text = appendManagedHost(text, mirror.url.String(), f.mirrorSettings(mirror, root))
		}
	}

	_, err := hosts(text)
	return text, err
}

// mirrorSettings returns the hosts.toml settings for a mirror. It combines the mirror's own certificates, which the
// classic image store uses, with the file's top-level settings, which Docker 28 and later apply to registry-mirrors.
func (f *hubFile) mirrorSettings(mirror daemonMirror, root table) table {
	settings := maps.Clone(root)
	delete(settings, "capabilities")
	delete(settings, "override_path")

	if mirror.url.Scheme == "http" { // any TLS setting would make Docker try HTTPS first
		delete(settings, "ca")
		delete(settings, "client")
		delete(settings, "skip_verify")
		return settings
	}

	var certificates table
	_, _ = toml.Decode(certificateSettings(filepath.Join(f.certsDir, mirror.url.Host)), &certificates) // always valid
	for key, own := range certificates {
		settings[key] = slices.Concat(asList(own), asList(root[key]))
	}

	if mirror.isInsecure {
		settings["skip_verify"] = true
	}
	return settings
}

// appendManagedHost adds an entry to the end of a hosts.toml. TOML does not allow duplicate keys, so a URL that is
// already listed gets a trailing slash, which Docker ignores.
func appendManagedHost(text, address string, settings table) string {
	for urls, _ := hosts(text); slices.Contains(urls, address); {
		address += "/"
	}

	encoded, _ := toml.Marshal(table{"host": table{address: settings}}) // the values were decoded from TOML
	entry := strings.TrimPrefix(strings.ReplaceAll(string(encoded), "\n  ", "\n"), "[host]\n")
	return strings.TrimSuffix(text, "\n") + "\n" + strings.Replace(entry, "\n", managedMarker+"\n", 1)
}

// withoutManagedHosts removes the entries that withManagedHosts adds. It also recognizes the push and referrers entries
// in a file that was copied from engines.md. Invalid text is returned unchanged.
func withoutManagedHosts(text string, isNode func(url string) bool) string {
	var managed []string
	followsPushEntry := false
	for _, s := range sections(text) {
		if len(s.header) != 2 || s.header[0] != "host" {
			continue
		}

		address := s.header[1]
		header, _, _ := strings.Cut(s.text, "\n")
		if strings.Contains(header, managedMarker) {
			managed = append(managed, address)
		} else if followsPushEntry && isNode(address) && strings.HasSuffix(address, "/v2") {
			managed = append(managed, hubURL, address)
		}
		followsPushEntry = address == hubURL && reflect.DeepEqual(s.values["capabilities"], []any{"push"})
	}

	rest, err := withoutHosts(text, func(url string) bool { return slices.Contains(managed, url) })
	if err != nil {
		return text
	}
	return rest
}

// haveSameSettings reports whether two hosts.toml files differ only in formatting and comments.
func haveSameSettings(a, b string) bool {
	var valuesA, valuesB table
	if toml.Unmarshal([]byte(a), &valuesA) != nil || toml.Unmarshal([]byte(b), &valuesB) != nil {
		return false
	}

	orderA, _ := hosts(a)
	orderB, _ := hosts(b)
	return reflect.DeepEqual(valuesA, valuesB) && slices.Equal(orderA, orderB)
}

// overridesMirrors reports whether dockerd uses the hosts in Docker Hub's hosts.toml instead of registry-mirrors.
func (h hostsTree) overridesMirrors() bool {
	var file struct {
		Host map[string]struct{ Capabilities []string }
	}
	if _, err := toml.Decode(h.activeText(oci.DockerHub), &file); err != nil {
		return false
	}

	for _, host := range file.Host {
		if !h.referrers && slices.Contains(host.Capabilities, "referrers") {
			return false // an unknown capability makes dockerd ignore the file
		}
	}
	return len(file.Host) > 0
}

// CheckHubVerification returns a *ManualSetupError if the mirror setting stops Docker from verifying Docker Hub's
// certificate. Any other error means that Docker did not respond. It returns nil for other engines.
func (e Engine) CheckHubVerification(ctx context.Context, m Mirror) error {
	if e.queryDocker == nil {
		return nil
	}

	info, err := e.queryDocker(ctx, e)
	if err != nil {
		return err
	}
	return info.checkHubVerification(ctx, e, m)
}

func (i dockerInfo) checkHubVerification(ctx context.Context, e Engine, m Mirror) error {
	tree := i.hosts(e)
	fix := "run sudo p2pctl setup docker"
	if i.isSnap() {
		tree.configPath = snapCertsDir
		fix = snapHubFileAdvice
	}

	isAffected := i.isAtLeast(28, 0) && slices.ContainsFunc(i.RegistryConfig.Mirrors, m.hasURL)
	if !isAffected || tree.overridesMirrors() || i.isHubInsecure(ctx, e) {
		return nil
	}

	return &ManualSetupError{
		Cause: fmt.Sprintf("Docker does not verify Docker Hub's certificate, because the mirror is configured in "+
			"daemon.json but not in %s", tree.path(oci.DockerHub)),
		Fix: fix,
	}
}
