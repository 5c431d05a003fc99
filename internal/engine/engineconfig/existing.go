package engineconfig

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
)

// An ExistingMirror is a mirror that the engine used before setup. The farm bypasses it unless the operator points the
// upstream's "url" setting at it.
type ExistingMirror struct {
	Registry string // for Podman and CRI-O, it may include a namespace
	URL      string // without credentials
	CAFile   string // the CA certificate that the engine uses for the mirror, or ""
	// BlocksSetup indicates that setup must skip the registry until the operator sets the upstream's url, rather than
	// only printing a warning.
	BlocksSetup bool
}

// publicHubCache is GKE's default mirror. It serves the same images as Docker Hub, so the Helm chart may bypass it.
const publicHubCache = "https://mirror.gcr.io"

// Upstream returns the key in the node's "upstreams" setting that applies to the registry.
func (x ExistingMirror) Upstream() string { return upstreamOf(x.Registry) }

// KeepSetting returns a YAML entry for the node's "upstreams" setting that makes the farm download from the mirror.
func (x ExistingMirror) KeepSetting() string {
	if x.CAFile != "" {
		return fmt.Sprintf("%q: {url: %q, ca_file: %q}", x.Upstream(), x.URL, x.CAFile)
	}
	return fmt.Sprintf("%q: {url: %q}", x.Upstream(), x.URL)
}

// BypassSetting returns a YAML entry for the node's "upstreams" setting that makes the farm download directly from the
// registry.
func (x ExistingMirror) BypassSetting() string {
	// Omit the default port, because Docker Hub's default auth_realm applies only to a URL without a port.
	host := strings.TrimSuffix(dockerproxy.Address(x.Upstream()), ":443")
	return fmt.Sprintf("%q: {url: %q}", x.Upstream(), "https://"+host)
}

// ExistingMirrors returns the responsive mirrors that the engine would stop using after it switches to m, at most one
// per registry. It skips registries that are listed in unreachable with a non-empty Fix field. See CheckUpstreams for
// withProxy.
func (e Engine) ExistingMirrors(
	ctx context.Context, m Mirror, unreachable []UnreachableUpstream, withProxy bool,
) []ExistingMirror {
	p, err := e.inspect(ctx, e, m)
	if err != nil {
		return nil // a dry run needs no engine; Routes reports the error later
	}

	r, _, _ := e.readRecord() // Plan reports an invalid record
	registries := append(m.all(), p.namespaces...)
	found := make([]ExistingMirror, len(registries))
	var checks sync.WaitGroup
	for i, registry := range registries {
		hasFix := slices.ContainsFunc(unreachable, func(u UnreachableUpstream) bool {
			return u.Registry == registry && u.Fix != ""
		})
		if hasFix || m.hasExplicitURL(registry) {
			continue
		}
		if route := p.expect(registry); route.Coverage == BypassesFarm && !route.NeedsSetup && !withProxy {
			continue // setup does not change how the engine pulls from this registry
		}

		checks.Go(func() { found[i] = e.existingMirror(ctx, m, registry, p.settings(registry), r.KeptMirrors) })
	}
	checks.Wait()

	return slices.DeleteFunc(found, func(x ExistingMirror) bool { return x.URL == "" })
}

// existingMirror returns the first working mirror for registry. If none works, it returns the first mirror that
// responds with 403, which may serve only certain repositories. Failing that, it returns the zero value.
//
// A mirror in kept counts as working. A pod runs setup whenever its host boots, possibly before the mirror is back.
func (e Engine) existingMirror(
	ctx context.Context, m Mirror, registry string, s registrySettings, kept []string,
) (forbidden ExistingMirror) {
	// An unattended installation on a host must be able to set up the upstreams, but can do without Docker Hub's alias.
	mustProceed := (m.NeedsPeers || m.NotRunning) && !e.IsHostsDir && registry != oci.DockerHubHost

	for _, address := range s.mirrors {
		target, err := parseMirror(address)
		if err != nil || isRegistryURL(address, upstreamOf(registry)) {
			continue // mirror lists often include the registry itself
		}

		target.User = nil
		x := ExistingMirror{Registry: registry, URL: target.String(), CAFile: s.caFile(target.Host)}
		result := pingResult{works: true}
		if !slices.Contains(kept, x.URL) {
			result = s.ping(ctx, target)
		}

		if result.works {
			isHarmless := e.IsHostsDir && x.URL == publicHubCache
			x.BlocksSetup = !mustProceed && !isHarmless && !slices.Contains(s.behindNode, address)
			return x
		}
		if result.isForbidden && forbidden.URL == "" {
			forbidden = x
		}
	}

	return forbidden
}

// Keeping returns a copy of m that skips the mirror's registry, so that the engine continues to use the mirror.
func (m Mirror) Keeping(x ExistingMirror) Mirror {
	m.kept = append(slices.Clone(m.kept), x)
	return m.Skip(x.Registry)
}

// leavesAlone reports whether the node must not become the first mirror for a registry or namespace that has the given
// settings. A refresh cannot ask the operator, so it never puts the node in front of another mirror.
func (m Mirror) leavesAlone(registry string, s registrySettings) bool {
	isNew := func(address string) bool {
		return !slices.Contains(s.behindNode, address) && !isRegistryURL(address, upstreamOf(registry))
	}
	wouldBypass := !m.hasExplicitURL(registry) && slices.ContainsFunc(s.mirrors, isNew)
	return slices.Contains(m.skipped, registry) || (m.isRefresh && wouldBypass)
}

// parseMirror parses a mirror address from daemon.json or hosts.toml. The default scheme is HTTPS.
func parseMirror(address string) (*url.URL, error) {
	if !strings.Contains(address, "://") {
		address = "https://" + address
	}
	return url.Parse(strings.TrimSuffix(address, "/"))
}

type pingResult struct {
	works        bool // the server responded like a working registry
	isForbidden  bool // the status was 403
	hasUnknownCA bool // the system does not trust the issuer of the server's certificate
}

// ping requests a nonexistent manifest from base.
func (s registrySettings) ping(ctx context.Context, base *url.URL) pingResult {
	path := randomManifestPath()
	if strings.Contains(base.Path+"/", "/v2/") {
		path = strings.TrimPrefix(path, "/v2")
	}

	response, err := getUnverified(ctx, s.proxy, base.String()+path, probeTimeout)
	if err != nil {
		return pingResult{}
	}
	_ = response.Body.Close()

	if response.StatusCode == http.StatusForbidden {
		return pingResult{isForbidden: true}
	}

	// Treat an HTML response as a web page unless it includes an authentication challenge. A reverse proxy in front of
	// a registry may send its challenge with an HTML body.
	isWebPage := strings.HasPrefix(response.Header.Get("Content-Type"), "text/html") &&
		response.Header.Get("WWW-Authenticate") == ""
	return pingResult{
		works:        response.StatusCode < http.StatusInternalServerError && !isWebPage,
		hasUnknownCA: response.TLS != nil && hasUnknownCA(response.TLS),
	}
}

func hasUnknownCA(state *tls.ConnectionState) bool {
	options := x509.VerifyOptions{Intermediates: x509.NewCertPool()}
	for _, certificate := range state.PeerCertificates[1:] {
		options.Intermediates.AddCert(certificate)
	}

	_, err := state.PeerCertificates[0].Verify(options)
	_, isUnknown := errors.AsType[x509.UnknownAuthorityError](err)
	return isUnknown
}
