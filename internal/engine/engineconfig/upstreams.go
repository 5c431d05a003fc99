package engineconfig

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/BurntSushi/toml"
	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
)

// An UnreachableUpstream describes an upstream that failed the farm's connectivity check.
type UnreachableUpstream struct {
	Registry string
	Cause    string
	// Fix tells the operator how to give the node the engine's custom settings for the registry. It is empty if the
	// engine has no custom settings, or if the registry is unreachable even with them. If Fix is empty, adding the
	// mirror is harmless.
	Fix string
	// IsMirrored indicates that the engine's pulls already go through the node. It is checked only if Fix is not empty,
	// and is false otherwise.
	IsMirrored bool
	// NeedsSetup indicates that the engine's settings for the registry are out of date, which can cause pulls to fail.
	// It is checked only if Fix is not empty, and is false otherwise.
	NeedsSetup bool
}

// CheckUpstreams returns the registries that the engine would pull through m but that the farm cannot reach. Built-in
// upstreams are checked only if the engine has custom settings for them, and pending upstreams are not checked.
// withProxy indicates that Docker's registry proxy is about to be enabled.
func (e Engine) CheckUpstreams(ctx context.Context, m Mirror, withProxy bool) ([]UnreachableUpstream, error) {
	if m.NotRunning {
		return nil, nil
	}

	p, err := e.inspect(ctx, e, m)
	if err != nil {
		return nil, ctx.Err() // ignore err so that dry runs work without an engine; Routes reports it later
	}

	found := make([]UnreachableUpstream, len(m.all()))
	var checks sync.WaitGroup
	for i, registry := range m.all() {
		if slices.Contains(m.Pending, registry) {
			continue
		}
		if withProxy || p.expect(registry).Coverage != BypassesFarm {
			checks.Go(func() { found[i] = p.checkUpstream(ctx, m, registry) })
		}
	}
	checks.Wait()

	return slices.DeleteFunc(found, func(u UnreachableUpstream) bool { return u.Cause == "" }), ctx.Err()
}

// checkUpstream checks that the farm can reach registry. It returns the zero value if there is no problem to report.
func (p prober) checkUpstream(ctx context.Context, m Mirror, registry string) UnreachableUpstream {
	fix := ""
	if !m.NeedsPeers {
		settings := p.settings(registry)
		// Docker Hub is in m.Upstreams even if p2pd.yaml does not list it.
		settings.isListed = m.hasExplicitURL(registry) || (m.requires(registry) && registry != oci.DockerHub)
		fix = settings.fix(ctx, registry)
	}
	if fix == "" && !m.requires(registry) {
		return UnreachableUpstream{}
	}

	cause := ""
	if fix != "" && m.LocalProblem != nil { // a local problem delays every pull, even if peers can reach the registry
		cause = m.LocalProblem(oci.CanonicalUpstream(registry))
	}
	if cause == "" {
		err := m.checkReachable(ctx, registry)
		if err == nil {
			return UnreachableUpstream{}
		}
		cause = err.Error()
	}

	return UnreachableUpstream{
		Registry:   registry,
		Cause:      cause,
		Fix:        fix,
		IsMirrored: fix != "" && p.probe(ctx, m, registry) == nil,
		NeedsSetup: fix != "" && p.expect(registry).NeedsSetup,
	}
}

// randomManifestPath returns a random manifest path, to guarantee a cache miss.
func randomManifestPath() string {
	return "/v2/" + oci.CheckPrefix + strings.ToLower(rand.Text()) + "/manifests/latest"
}

func (m Mirror) checkReachable(ctx context.Context, registry string) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	manifestURL := m.url() + randomManifestPath() + "?ns=" + registry
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, manifestURL, http.NoBody)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()

	if response.StatusCode < http.StatusInternalServerError {
		return nil
	}

	var body struct{ Errors []struct{ Message string } }
	if json.NewDecoder(response.Body).Decode(&body) != nil || len(body.Errors) == 0 {
		return errors.New(response.Status)
	}
	return errors.New(body.Errors[0].Message)
}

// Without returns a copy of m that omits the upstreams that the engine can reach but the node cannot (see
// UnreachableUpstream.Fix), because mirroring them would slow down pulls that currently work. It keeps any upstream
// that is already mirrored.
func (m Mirror) Without(unreachable []UnreachableUpstream) Mirror {
	for _, u := range unreachable {
		if u.Fix != "" && !u.IsMirrored {
			m = m.Skip(u.Registry)
		}
	}
	return m
}

// Skip returns a copy of m without registry, so that setup leaves the engine's settings for that registry unchanged.
// For Podman and CRI-O, registry may also be a namespace, such as docker.io/library.
func (m Mirror) Skip(registry string) Mirror {
	isSkipped := func(name string) bool { return name == registry }
	m.Upstreams = slices.DeleteFunc(slices.Clone(m.Upstreams), isSkipped)
	m.Builtin = slices.DeleteFunc(slices.Clone(m.Builtin), isSkipped)
	m.skipped = append(slices.Clone(m.skipped), registry)
	m.skipsDockerHub = m.skipsDockerHub || registry == oci.DockerHub
	m.skipsHubHost = m.skipsHubHost || registry == oci.DockerHubHost
	return m
}

// registrySettings describes how an engine connects to one registry.
type registrySettings struct {
	proxy   httpproxy.Config
	mirrors []string // mirror URLs, excluding the node
	// behindNode lists the mirrors that the engine's files already place after the node.
	behindNode []string
	// caFile returns the path of the CA for a host:port, or "".
	caFile func(host string) string
	// isListed indicates that p2pd.yaml already has an entry for the registry.
	isListed bool
}

// mirrorCAPath is the suggested location for the CA certificate of a mirror.
const mirrorCAPath = "/etc/p2pd/mirror-ca.crt"

// mayBeReadByNode reports whether the modes of the file at path and its directory allow any user to read the file. It
// returns true if they cannot be checked. The node does not run as root, and does not start if it cannot read ca_file.
func mayBeReadByNode(path string) bool {
	denies := func(path string, access os.FileMode) bool {
		info, err := os.Stat(path)
		return err == nil && info.Mode()&access == 0
	}
	return !denies(path, 0o004) && !denies(filepath.Dir(path), 0o001)
}

// fix returns instructions for applying these settings to the node. It returns "" if there are no custom settings, or
// if the registry is unreachable even with them.
func (s registrySettings) fix(ctx context.Context, registry string) string {
	own := "https://" + dockerproxy.Address(registry)
	for _, address := range append(slices.Clone(s.mirrors), own) {
		target, err := url.Parse(strings.TrimSuffix(address, "/"))
		if err != nil {
			continue
		}

		var keys, steps []string
		caFile := s.caFile(registry)
		if address != own {
			target.User = nil
			result := s.ping(ctx, target)
			if !result.works {
				continue
			}

			keys = append(keys, fmt.Sprintf("url: %q", target))
			caFile = s.caFile(target.Host)
			if caFile == "" && result.hasUnknownCA { // the engine may skip verification, but the node cannot
				caFile = mirrorCAPath
				steps = append(steps, "save the CA certificate of "+target.Host+" as "+caFile)
			}
		}

		if caFile != "" && caFile != mirrorCAPath && !mayBeReadByNode(caFile) {
			readable := "/etc/p2pd/" + target.Hostname() + "-ca.crt"
			steps = append(steps, "run sudo install -m 644 "+caFile+" "+readable)
			caFile = readable
		}
		if caFile != "" {
			keys = append(keys, "ca_file: "+caFile)
		}
		if len(keys) > 0 {
			format := "add %q: {%s} to upstreams in p2pd.yaml"
			if s.isListed {
				format = "update the upstream in p2pd.yaml so that it includes %q: {%s}"
			}
			steps = append(steps, fmt.Sprintf(format, oci.CanonicalUpstream(registry), strings.Join(keys, ", ")))
		}

		if proxy, _ := s.proxy.ProxyFunc()(target); proxy != nil {
			steps = append(steps, "add "+proxyEnvironment(target.Scheme, *proxy, s.proxy.NoProxy)+
				" to the [Service] section with systemctl edit p2pd")
		}
		if len(steps) == 0 {
			continue
		}

		// Unlike a mirror, the registry itself may respond with an HTML error page.
		if address != own || pingRegistry(ctx, s.proxy, own+randomManifestPath(), probeTimeout) == nil {
			return strings.Join(steps, ", and ")
		}
	}

	return ""
}

// proxyEnvironment returns a systemd Environment= line that sets the proxy for scheme. Credentials are redacted.
func proxyEnvironment(scheme string, proxy url.URL, noProxy string) string {
	if proxy.User != nil {
		proxy.User = url.UserPassword("USER", "PASSWORD")
	}
	line := "Environment=" + strings.ToUpper(scheme) + "_PROXY=" + proxy.String()
	if noProxy != "" {
		line += " NO_PROXY=" + strings.ReplaceAll(noProxy, " ", "")
	}
	return strings.ReplaceAll(line, "%", "%%")
}

// settings returns the mirrors and CAs configured for a registry in h.
func (h hostsTree) settings(m Mirror, registry string, proxy httpproxy.Config) registrySettings {
	dir := h.activeDir(registry)
	text := withoutManagedHosts(h.activeText(registry), m.isInURL)
	s := registrySettings{proxy: proxy, mirrors: otherSources(text, registry, m)}

	if urls, _ := hosts(text); startsWith(urls, m) {
		s.behindNode = slices.Clone(s.mirrors)
	}
	if isFromSetup(text, m) { // the operator may have added a mirror to the file that this one overrides
		shadowed, _ := h.shadowedSettings(registry, text, m) // Plan reports invalid files
		s.mirrors = append(s.mirrors, otherSources(shadowed, registry, m)...)
	}

	s.caFile = func(host string) string {
		// Prefer the newest certificate on disk, because the list in a generated hosts.toml may be out of date.
		if path := newestCA(dir); path != "" && strings.HasPrefix(text, copyHeader) {
			return cmp.Or(findCA(host, h.roots()[0]), path)
		}

		all, _ := readTLSSettings(filepath.Join(dir, hostsFile), registry, host, m)
		for _, one := range all {
			if paths := pathsIn(one.CA, dir); len(paths) > 0 {
				return paths[0]
			}
		}
		return findCA(host, h.roots()...)
	}

	return s
}

// otherSources returns the mirrors in the text of a registry's hosts.toml, excluding the node. They include a server
// that replaces the registry.
func otherSources(text, registry string, m Mirror) []string {
	mirrors, _ := hosts(text) // Plan reports invalid files

	var top struct{ Server string }
	_ = toml.Unmarshal([]byte(text), &top)
	server, isTLS := strings.CutPrefix(strings.TrimSuffix(top.Server, "/"), "https://")
	isRegistry := isTLS && dockerproxy.Address(server) == dockerproxy.Address(registry)
	if server != "" && !isRegistry {
		mirrors = append(mirrors, top.Server)
	}
	return slices.DeleteFunc(mirrors, m.isInURL)
}

// findCA returns the path of a CA certificate for host, or "". It searches directories such as /etc/docker/certs.d.
func findCA(host string, roots ...string) string {
	for _, root := range roots {
		if path := newestCA(filepath.Join(root, host)); path != "" {
			return path
		}
	}
	return ""
}

// newestCA returns the most recently modified certificate file in dir, or "". Old certificates may remain in dir after
// a renewal.
func newestCA(dir string) (newest string) {
	var written time.Time
	paths, _ := filepath.Glob(filepath.Join(dir, "*.crt"))
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil && info.ModTime().After(written) {
			newest = path
			written = info.ModTime()
		}
	}
	return newest
}

// isInURL reports whether a mirror URL or location points to the node.
func (m Mirror) isInURL(location string) bool {
	return record{Mirrors: []string{m.Address}}.isNode(location)
}

// unitProxy returns the proxy settings from a systemd unit's environment. The result is empty on hosts without systemd.
func unitProxy(ctx context.Context, unit string) httpproxy.Config {
	env, _ := unitEnvironment(ctx, unit, "")
	s, _ := newProxySettings(env, "")
	return s.config()
}
