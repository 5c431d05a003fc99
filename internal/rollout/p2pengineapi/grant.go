package p2pengineapi

import (
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// Engines pass Order.Grant to the node's registry in one of two ways (ADR 34). With Docker, p2pengine puts the grant in
// its User-Agent header, which Docker forwards to the registry. Podman and containerd pull the image by its GrantName
// and send the grant as the password. If Podman must pull a hosted image by its real name, it sends Password instead.

const grantProduct = "pullonce-grant/"

// UserAgent returns a User-Agent value that makes Docker forward grant to the registry.
func UserAgent(grant string) string { return "p2pengine " + grantProduct + grant }

// Password returns a password that the node recognizes as grant under any of its names.
func Password(grant string) string { return grantProduct + grant }

// Grants implements registryapi.Grants with a function that reports whether secret is the grant for repo.
type Grants func(secret string, repo oci.Repository) bool

// Covers implements registryapi.Grants.
func (g Grants) Covers(secret string, repo oci.Repository) bool { return g(secret, repo) }

// IsClaimed implements registryapi.Grants.
func (Grants) IsClaimed(r *http.Request, ns string) bool {
	_, password, _ := r.BasicAuth()
	isMarked := strings.Contains(r.UserAgent(), grantProduct) || strings.HasPrefix(password, grantProduct)
	return isMarked || usesGrantName(r, ns)
}

// Parse implements registryapi.Grants.
func (Grants) Parse(r *http.Request, ns string) (secret string, u *url.URL, err error) {
	secret, found := GrantIn(r.UserAgent())
	if !found {
		_, secret, found = r.BasicAuth()
		secret = strings.TrimPrefix(secret, grantProduct)
	}
	if !found {
		return "", nil, &auth.UnauthorizedError{Challenge: `Basic realm="p2pengine"`}
	}

	if name, ok := strings.CutPrefix(r.URL.Path, "/v2/"); ok && name != "" && usesGrantName(r, ns) {
		return secret, &url.URL{Path: "/v2/" + GrantPath(name)}, nil
	}
	return secret, r.URL, nil
}

// usesGrantName reports whether r requests an image by its GrantName. The name's registry address is normally in the
// Host header. If the node is containerd's mirror for all registries, the address is in the ns query parameter instead.
func usesGrantName(r *http.Request, ns string) bool {
	return IsGrantAddress(r.Host) || IsGrantAddress(ns)
}

// GrantIn extracts the grant from an engine's User-Agent and reports whether one was found.
func GrantIn(userAgent string) (string, bool) {
	_, rest, found := strings.Cut(userAgent, grantProduct)
	grant, _, _ := strings.Cut(rest, ")") // Docker wraps it in UpstreamClient(…)
	return grant, found
}

// portMark replaces the colon in an upstream name, because image paths cannot contain colons.
const portMark = "__"

// GrantName returns an alias for repo that only p2pengine uses, such as 127.0.0.1:05000/docker.io/team/web. registry is
// the node's loopback address.
//
// The port has a leading zero. Engines still connect to the same port, but treat the address as a different registry
// for which no user credentials are stored. The node can therefore ask for the grant as a password without the engine
// sending a user's password instead.
func GrantName(registry netip.AddrPort, repo oci.Repository) string {
	host, port, _ := net.SplitHostPort(registry.String())
	return net.JoinHostPort(host, "0"+port) + "/" + strings.Replace(repo.Upstream, ":", portMark, 1) + "/" + repo.Path
}

// IsGrantAddress reports whether address has the form that GrantName uses: a loopback address whose port has a leading
// zero.
func IsGrantAddress(address string) bool {
	if !strings.Contains(address, ":0") {
		return false
	}
	parsed, err := netip.ParseAddrPort(address)
	port := address[strings.LastIndexByte(address, ':')+1:]
	return err == nil && parsed.Addr().IsLoopback() && strings.HasPrefix(port, "0")
}

// GrantPath converts the path portion of a GrantName to the form "upstream/path".
func GrantPath(name string) string {
	upstream, path, _ := strings.Cut(name, "/")
	return strings.Replace(upstream, portMark, ":", 1) + "/" + path
}
