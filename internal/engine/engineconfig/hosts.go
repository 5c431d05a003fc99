package engineconfig

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

const (
	hostsFile  = "hosts.toml"
	defaultDir = "_default" // settings for registries without their own directory

	// copyHeader marks a generated hosts.toml that contains settings copied from other files.
	copyHeader = "# p2pctl setup writes and deletes this whole file. To keep changes of your own, remove this line.\n"
)

// A hostsTree represents the hosts.toml files of containerd or Docker.
type hostsTree struct {
	configPath string // one directory, or a colon-separated list
	// referrers is true if hosts.toml should list the "referrers" capability. It must be false for older engines, which
	// ignore any file that lists it.
	referrers bool
	// isAnonymous is true if the engine sends no credentials to mirrors.
	isAnonymous bool
	// hub adds the entries that dockerd needs in Docker Hub's file. It is nil for containerd.
	hub *hubFile
	// previous holds the node's previous addresses, which planHost removes. It is set by plan.
	previous record
	// createdDirs lists the directories that did not exist before setup.
	createdDirs []string
}

// hostsTree returns the engine's hosts.toml files in configPath.
func (e Engine) hostsTree(configPath string) hostsTree {
	r, _, _ := e.readRecord() // plan reports an invalid record
	return hostsTree{configPath: configPath, createdDirs: r.Directories}
}

func (h hostsTree) roots() []string { return strings.Split(h.configPath, ":") }

// dirs returns the directories that the engine searches for a registry's settings, in order. The engine uses only the
// first directory that exists.
func (h hostsTree) dirs(registry string) (dirs []string) {
	for _, root := range h.roots() {
		if host, port, hasPort := strings.Cut(registry, ":"); hasPort {
			dirs = append(dirs, filepath.Join(root, host+"_"+port+"_"))
		}
		dirs = append(dirs, filepath.Join(root, registry), filepath.Join(root, defaultDir))
	}
	return dirs
}

// path returns the path of the hosts.toml that setup writes for a registry. That file takes precedence over the
// registry's settings in any other directory.
func (h hostsTree) path(registry string) string {
	if first := h.dirs(registry)[0]; filestat.Exists(first) {
		return filepath.Join(first, hostsFile)
	}
	return filepath.Join(h.roots()[0], registry, hostsFile)
}

// activeDir returns the directory from which the engine reads a registry's settings. The directory may not exist.
func (h hostsTree) activeDir(registry string) string {
	dirs := h.dirs(registry)
	return dirs[max(slices.IndexFunc(dirs, filestat.Exists), 0)]
}

// activeText returns the text of the hosts.toml in activeDir, or "" if the file cannot be read.
func (h hostsTree) activeText(registry string) string {
	file, _ := read(filepath.Join(h.activeDir(registry), hostsFile))
	return file.Text
}

// plan returns the changes that make m the first host of each given registry. The changes also remove the node from any
// other registries that an earlier setup configured, and replace its previous addresses.
func (h hostsTree) plan(e Engine, m Mirror, registries []string) ([]Change, error) {
	r, _, err := e.readRecord()
	if err != nil {
		return nil, err
	}

	registries = slices.DeleteFunc(slices.Clone(registries), func(name string) bool {
		isHubFile := name == oci.DockerHub && h.hub != nil // needed for as long as daemon.json lists the node
		return !isHubFile && m.leavesAlone(name, h.settings(m, name, httpproxy.Config{}))
	})

	obsolete := slices.DeleteFunc(h.files(), func(path string) bool {
		_, wasChanged := r.Originals[path]
		isNodeDir := isCertificateCopy(filepath.Join(filepath.Dir(path), trustedName)) // setup only added this file
		return !wasChanged || isNodeDir ||
			slices.ContainsFunc(registries, func(name string) bool { return h.path(name) == path })
	})
	changes, err := r.undoHosts(obsolete)
	if err != nil {
		return nil, err
	}

	h.previous = r.without(m)
	for _, name := range registries {
		c, err := h.planHost(name, m)
		if err != nil && m.requires(name) {
			return nil, err
		}
		if err == nil {
			changes = append(changes, c)
		}
	}

	return changes, nil
}

// planHost returns the change that makes m the first host of one registry.
func (h hostsTree) planHost(registry string, m Mirror) (Change, error) {
	c, err := edit(h.path(registry), func(text string) (string, error) {
		if urls, _ := hosts(text); slices.ContainsFunc(urls, h.previous.isMirror) {
			var err error
			if text, err = h.previous.withoutNode(text); err != nil {
				return "", err
			}
		}

		if registry != oci.DockerHub || h.hub == nil {
			return h.withNode(registry, text, m)
		}

		h.referrers = false // this file must work with every Docker version
		return h.hub.edit(text, m, func(text string) (string, error) { return h.withNode(registry, text, m) })
	})

	c.Root = h.roots()[0]
	return c, err
}

// withNode adds m to a registry's hosts.toml. If setup generated the file, it also updates the copied settings.
func (h hostsTree) withNode(registry, text string, m Mirror) (string, error) {
	if isFromSetup(text, m) {
		shadowed, err := h.shadowedSettings(registry, text, m)
		if err != nil {
			return "", err
		}

		if shadowed != "" {
			text = copyHeader + shadowed
		} else if strings.HasPrefix(text, copyHeader) || isGuard(text) {
			text = ""
		}
	}

	text, err := h.withHost(text, m)
	if err != nil || h.isAnonymous {
		return text, err
	}
	if text, err = withRegistryTLS(text, registry); err != nil {
		return "", err
	}
	return withNodeByIP(text, m), nil
}

// withNodeByIP replaces localhost with the node's IP address in the first host of a hosts.toml, if that entry has
// certificates. containerd then tries TLS first, and would skip the node because it does not trust the certificate for
// localhost.
func withNodeByIP(text string, m Mirror) string {
	var file tlsSettings
	_, _ = toml.Decode(text, &file) // withHost has checked the syntax
	urls, _ := hosts(text)
	node := file.Host[urls[0]]
	hasCertificates := node.CA != nil || node.Client != nil
	if !hasCertificates || !strings.Contains(urls[0], "//localhost:") {
		return text
	}

	edited := strings.NewReplacer(urls[0]+`"`, m.url()+`"`, urls[0]+`'`, m.url()+`'`).Replace(text)
	if _, err := hosts(edited); err != nil { // the file also lists the IP address
		return text
	}
	return edited
}

// withRegistryTLS copies the registry's TLS settings to the first host in a hosts.toml, which must be the node.
//
// When the node asks for credentials and does not relay the token request, containerd contacts the registry's token
// service with the TLS settings of the node's entry. If that fails, it pulls from the registry instead. The settings
// also make containerd try HTTPS on the node's port before it falls back to plain HTTP.
func withRegistryTLS(text, registry string) (_ string, err error) {
	var all table
	_, _ = toml.Decode(text, &all) // withHost has checked the syntax
	urls, _ := hosts(text)

	settings := all
	for _, address := range slices.Backward(urls[1:]) {
		if target, err := parseMirror(address); err == nil && oci.SameRegistry(target.Host, registry) {
			settings, _ = lookup(all, "host", address).(table)
		}
	}

	for _, name := range []string{"skip_verify", "client", "ca"} { // withValue inserts each before the previous one
		key := toml.Key{"host", urls[0], name}
		if reflect.DeepEqual(lookup(all, key...), settings[name]) {
			continue
		}

		if text, err = withOriginalValue(text, "", key); err == nil && settings[name] != nil {
			text, err = withValue(text, key, settings[name])
		}
		if err != nil {
			return "", err
		}
	}
	return text, nil
}

// isFromSetup reports whether a hosts.toml contains only settings written by setup.
func isFromSetup(text string, m Mirror) bool {
	rest, err := withoutHosts(text, m.hasURL)
	isOnlyNode := err == nil && strings.TrimSpace(rest) == ""
	return isOnlyNode || strings.HasPrefix(text, copyHeader) || isGuard(text)
}

// shadowedSettings returns, in hosts.toml format, the settings that the engine would use for registry if the file
// written by setup did not override them. current is that file's text.
func (h hostsTree) shadowedSettings(registry, current string, m Mirror) (string, error) {
	own := filepath.Dir(h.path(registry))
	isCopy := strings.HasPrefix(current, copyHeader)
	if settings := certificateSettings(own); settings != "" {
		return settings, nil
	}
	if filestat.Exists(own) && !isCopy && !slices.Contains(h.createdDirs, own) {
		return "", nil // the engine already ignored the other directories
	}

	for _, dir := range h.dirs(registry) {
		if dir == own || !filestat.Exists(dir) {
			continue
		}

		path := filepath.Join(dir, hostsFile)
		file, err := read(path)
		if err != nil {
			return "", err
		}

		if !isFromSetup(file.Text, m) {
			// If the operator has adopted a guard, its comment would make the copy look like a guard.
			text, err := withoutHosts(strings.ReplaceAll(file.Text, guardComment, ""), m.hasURL)
			return withAbsolutePaths(text, dir), inFile(path, err)
		}
		if settings := certificateSettings(dir); settings != "" || !file.Exists {
			return settings, nil
		}
	}

	return "", nil
}

// certificateSettings returns hosts.toml settings that list the certificates in dir. They must be listed explicitly,
// because engines stop discovering certificate files once a hosts.toml exists. In place of the node's certificate, it
// lists the given paths, because that file may be about to change.
func certificateSettings(dir string, nodeCertificate ...string) string {
	var settings struct {
		CA     []string   `toml:"ca,omitempty"`
		Client [][]string `toml:"client,omitempty"`
	}
	settings.CA, _ = filepath.Glob(filepath.Join(dir, "*.crt"))
	settings.CA = append(slices.DeleteFunc(settings.CA, isCertificateCopy), nodeCertificate...)

	certificates, _ := filepath.Glob(filepath.Join(dir, "*.cert"))
	for _, certificate := range certificates {
		key := strings.TrimSuffix(certificate, ".cert") + ".key"
		if !filestat.Exists(key) {
			key = certificate
		}
		settings.Client = append(settings.Client, []string{certificate, key})
	}

	text, _ := toml.Marshal(settings) // strings always marshal
	return string(text)
}

var quotedText = regexp.MustCompile(`"[^"\n]+"|'[^'\n]+'`)

// withAbsolutePaths resolves the relative paths in a hosts.toml against dir, so that the text can be copied to another
// directory. Any string that matches a file in dir is treated as a path.
func withAbsolutePaths(text, dir string) string {
	return quotedText.ReplaceAllStringFunc(text, func(quoted string) string {
		path := filepath.Join(dir, quoted[1:len(quoted)-1])
		if info, err := os.Stat(path); err != nil || info.IsDir() {
			return quoted
		}
		return fmt.Sprintf("%q", path)
	})
}

var tableHeader = regexp.MustCompile(`(?m)^[ \t]*\[(host|header)\b|\z`)

// withHost adds m as the first host in a hosts.toml. It does not reorder hosts, so it fails if m is already listed but
// is not first.
func (h hostsTree) withHost(text string, m Mirror) (string, error) {
	urls, err := hosts(text)
	if err != nil {
		return "", err
	}

	if !startsWith(urls, m) {
		if text != "" && !strings.HasSuffix(text, "\n") {
			text += "\n"
		}

		// List the capabilities explicitly, because the default includes "push".
		at := tableHeader.FindStringIndex(text)[0]
		text = fmt.Sprintf("%s[host.%q]\n  capabilities = [\"pull\", \"resolve\"]\n%s", text[:at], m.url(), text[at:])
		if urls, _ = hosts(text); !startsWith(urls, m) {
			return "", fmt.Errorf("cannot edit this file automatically: add %s as the first host entry", m.url())
		}
	}

	return h.withReferrers(text, urls[0])
}

// withReferrers adds or removes a host's "referrers" capability in a hosts.toml, according to h.referrers.
func (h hostsTree) withReferrers(text, url string) (string, error) {
	var all table
	_, _ = toml.Decode(text, &all) // withHost has checked the syntax
	key := toml.Key{"host", url, "capabilities"}
	capabilities, _ := lookup(all, key...).([]any)
	at := slices.Index(capabilities, "referrers")

	switch {
	case h.referrers && at < 0 && len(capabilities) > 0:
		return withValue(text, key, append(capabilities, "referrers"))
	case !h.referrers && at >= 0:
		return withValue(text, key, slices.Delete(capabilities, at, at+1))
	}
	return text, nil
}

// route checks the registry's hosts.toml and adjusts best, which is the route expected after setup. It sets NeedsSetup
// if the file is out of date. If setup cannot edit the file, it returns a BypassesFarm route instead.
func (h hostsTree) route(best Route, m Mirror) Route {
	c, err := h.planHost(best.Registry, m)
	if err != nil {
		return Route{Registry: best.Registry, Coverage: BypassesFarm, Reason: err.Error(), NeedsSetup: true}
	}
	best.NeedsSetup = c.Before.Exists && c.Before != c.After
	return best
}

// check returns ErrInactive unless m is the first host in the hosts.toml of each registry.
func (h hostsTree) check(m Mirror, registries ...string) error {
	for _, name := range registries {
		file, err := read(filepath.Join(h.activeDir(name), hostsFile))
		if urls, _ := hosts(file.Text); !startsWith(urls, m) {
			return cmp.Or(err, fmt.Errorf("%w for %s", ErrInactive, name))
		}
	}
	return nil
}

func (h hostsTree) files() (paths []string) {
	for _, root := range h.roots() {
		found, _ := filepath.Glob(filepath.Join(root, "*", hostsFile))
		paths = append(paths, found...)
	}
	return paths
}

// isMirror reports whether a host URL uses the node as a mirror. This excludes URLs with a repository path, which must
// be kept: the operator added them for hosted images, and setup would not restore them.
func (r record) isMirror(url string) bool {
	return r.isNode(url) && !strings.Contains(strings.TrimSuffix(url, "/"), "/v2/")
}

// withoutNode removes the node's addresses, and the entries that setup adds with them, from a hosts.toml.
func (r record) withoutNode(text string) (string, error) {
	return withoutHosts(withoutManagedHosts(text, r.isNode), r.isMirror)
}

// undoHosts returns the changes that remove the node from hosts.toml files.
func (r record) undoHosts(paths []string) ([]Change, error) {
	return r.removeMirrors(func(text string) (string, error) {
		if strings.HasPrefix(text, copyHeader) {
			return "", nil
		}
		return r.withoutNode(text)
	}, paths...)
}

// withoutHosts removes a host from a hosts.toml if drop returns true for its URL.
func withoutHosts(text string, drop func(url string) bool) (string, error) {
	text, err := withoutSections(text, func(s section) bool {
		return len(s.header) > 1 && s.header[0] == "host" && drop(s.header[1])
	})
	if urls, _ := hosts(text); slices.ContainsFunc(urls, drop) {
		return "", errManualEdit
	}
	return text, err
}

// hosts returns the host URLs in a hosts.toml, in the order that containerd tries them. It omits the host that a
// guard adds.
func hosts(text string) (urls []string, err error) {
	meta, err := toml.Decode(text, new(map[string]any))
	for _, key := range meta.Keys() {
		isFromGuard := slices.Contains(key, guardHost) || strings.HasPrefix(text, guardHeader)
		if len(key) == 2 && key[0] == "host" && !isFromGuard {
			urls = append(urls, key[1])
		}
	}
	return urls, err
}
