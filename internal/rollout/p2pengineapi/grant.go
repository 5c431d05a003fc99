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

// An engine carries Order.Grant to the node's registry in one of two ways (ADR 34). Docker copies the User-Agent of
// its API client into its own. Podman and containerd send the grant as a password, when they pull an image by its
// GrantName.

const grantProduct = "pullonce-grant/"

// UserAgent returns the User-Agent that makes Docker carry a grant.
func UserAgent(grant string) string { return "p2pengine " + grantProduct + grant }

// Grants implements registryapi.Grants with a function that reports whether secret is the grant for repo.
type Grants func(secret string, repo oci.Repository) bool

// Covers implements registryapi.Grants.
func (g Grants) Covers(secret string, repo oci.Repository) bool { return g(secret, repo) }

// IsClaimed implements registryapi.Grants.
func (Grants) IsClaimed(r *http.Request, ns string) bool {
	return strings.Contains(r.UserAgent(), grantProduct) || usesGrantName(r, ns)
}

// Parse implements registryapi.Grants.
func (Grants) Parse(r *http.Request, ns string) (secret string, u *url.URL, err error) {
	secret, found := GrantIn(r.UserAgent())
	if !found {
		_, secret, found = r.BasicAuth()
	}
	if !found {
		return "", nil, &auth.UnauthorizedError{Challenge: `Basic realm="p2pengine"`}
	}
	if name, ok := strings.CutPrefix(r.URL.Path, "/v2/"); ok && name != "" && usesGrantName(r, ns) {
		return secret, &url.URL{Path: "/v2/" + GrantPath(name)}, nil
	}
	return secret, r.URL, nil
}

// usesGrantName reports whether the client pulls a GrantName. containerd sends the name's address as the parameter ns
// when the node is its mirror for all registries.
func usesGrantName(r *http.Request, ns string) bool {
	return IsGrantAddress(r.Host) || IsGrantAddress(ns)
}

// GrantIn returns the grant in the User-Agent of an engine, and false when it has none.
func GrantIn(userAgent string) (string, bool) {
	_, rest, found := strings.Cut(userAgent, grantProduct)
	grant, _, _ := strings.Cut(rest, ")") // Docker writes UpstreamClient(…)
	return grant, found
}

// portMark stands for the colon in an upstream's name, because the path of an image cannot have one.
const portMark = "__"

// GrantName returns a name of repo that only p2pengine uses, such as 127.0.0.1:05000/docker.io/team/web. registry is
// the node's loopback address. Engines connect to the same port with the leading zero, but they have no user's login
// for that name. That lets the node demand a password there.
func GrantName(registry netip.AddrPort, repo oci.Repository) string {
	host, port, _ := net.SplitHostPort(registry.String())
	return net.JoinHostPort(host, "0"+port) + "/" + strings.Replace(repo.Upstream, ":", portMark, 1) + "/" + repo.Path
}

// IsGrantAddress reports whether address is the first element of a GrantName.
func IsGrantAddress(address string) bool {
	if !strings.Contains(address, ":0") {
		return false
	}
	parsed, err := netip.ParseAddrPort(address)
	port := address[strings.LastIndexByte(address, ':')+1:]
	return err == nil && parsed.Addr().IsLoopback() && strings.HasPrefix(port, "0")
}

// GrantPath returns the repository as "upstream/path" for the part of a GrantName after its address.
func GrantPath(name string) string {
	upstream, path, _ := strings.Cut(name, "/")
	return strings.Replace(upstream, portMark, ":", 1) + "/" + path
}
