package oci

import (
	"fmt"
	"slices"
	"strings"
)

func isDigit(c byte) bool { return c >= '0' && c <= '9' }

func isLowerAlnum(c byte) bool {
	lower := c >= 'a' && c <= 'z'
	return lower || isDigit(c)
}

func isPort(s string) bool {
	for i := range len(s) {
		if !isDigit(s[i]) {
			return false
		}
	}
	return s != "" && len(s) <= 5
}

// maxNameBytes limits the length of a repository name including its upstream. Other registries have the same limit.
const maxNameBytes = 255

// Repository identifies a repository at one upstream. Repositories are comparable.
type Repository struct {
	Upstream string // the upstream's name from the configuration, such as "docker.io"
	Path     string // the name at the upstream, such as "library/nginx"
}

// String returns "upstream/path".
func (r Repository) String() string { return r.Upstream + "/" + r.Path }

// ParseRepository validates an upstream name and path received from another program. It returns ErrNameInvalid unless
// they form a valid repository name. The upstream need not be configured.
func ParseRepository(upstream, path string) (Repository, error) {
	r := Repository{Upstream: upstream, Path: path}
	if strings.Contains(upstream, "/") || path == "" {
		return Repository{}, fmt.Errorf("%w: %.80q at %.80q", ErrNameInvalid, path, upstream)
	}
	return r, CheckPath(r.String())
}

// Names converts the repository names in client requests into Repositories.
type Names struct {
	Default      string   // upstream for unqualified names, such as "docker.io"
	Upstreams    []string // names of all upstreams, including Default
	HostedPrefix string   // first element of hosted repository names; empty if hosting is disabled
	// IsSelf reports whether an address, such as "localhost:5000", belongs to this registry. Some
	// clients send that address in place of an upstream's name. IsSelf may be nil.
	IsSelf func(address string) bool
}

// Repository returns the repository that a client's request refers to. path is the name in the URL, and ns is the "ns"
// query parameter.
//
// If ns is set, it specifies the upstream. Otherwise, the upstream is the first element of path if that element is an
// upstream name, and n.Default if it is not. This registry's own address is ignored in both places. Docker Hub aliases
// are normalized to docker.io, and single-element Docker Hub names get the prefix "library/".
//
// It returns ErrNameInvalid if the path is invalid, and ErrNameUnknown if the upstream is not configured.
func (n Names) Repository(path, ns string) (Repository, error) {
	r, err := n.repository(path, ns)
	if err != nil {
		return Repository{}, err
	}

	// Validate the full name as well, because it may be too long or contain a misplaced port.
	if err := CheckPath(r.String()); err != nil {
		return Repository{}, err
	}
	if err := n.checkNotReserved(r); err != nil {
		return Repository{}, err
	}

	return r, nil
}

// repository is like Repository, but does not validate the resulting name.
func (n Names) repository(path, ns string) (Repository, error) {
	if err := CheckPath(path); err != nil {
		return Repository{}, err
	}
	if ns != "" && !n.isSelf(ns) {
		return n.inNamespace(path, CanonicalUpstream(ns))
	}

	first, rest, hasSlash := strings.Cut(path, "/")
	switch {
	case hasSlash && n.Serves(CanonicalUpstream(first)):
		return n.complete(CanonicalUpstream(first), rest), nil
	case !hasSlash || !looksLikeHost(first):
		return n.complete(n.Default, path), nil
	case n.isSelf(first):
		return n.repository(rest, "")
	}
	return Repository{}, fmt.Errorf("%w: upstream %q is not configured", ErrNameUnknown, first)
}

// inNamespace returns the repository for a request whose "ns" parameter specifies the upstream. It strips the hosted
// prefix from path, because containerd sends the prefix in both "ns" and the path when override_path is set. It does
// not strip the name of any other upstream, because a repository path may legitimately begin with that name.
func (n Names) inNamespace(path, upstream string) (Repository, error) {
	if !n.Serves(upstream) {
		return Repository{}, fmt.Errorf("%w: upstream %.100q is not configured", ErrNameUnknown, upstream)
	}
	if first, rest, ok := strings.Cut(path, "/"); ok && first == upstream && upstream == n.HostedPrefix {
		path = rest
	}
	return n.complete(upstream, path), nil
}

// isSelf reports whether name is this registry's own address. It returns false if name is also a configured upstream.
func (n Names) isSelf(name string) bool {
	return n.IsSelf != nil && !n.Serves(CanonicalUpstream(name)) && n.IsSelf(name)
}

// Serves reports whether upstream is the hosted prefix or a configured upstream.
func (n Names) Serves(upstream string) bool {
	hosted := n.HostedPrefix != "" && upstream == n.HostedPrefix
	return hosted || slices.Contains(n.Upstreams, upstream)
}

// complete builds a Repository, adding the "library/" prefix to short Docker Hub names.
func (n Names) complete(upstream, path string) Repository {
	if upstream == DockerHub && !strings.Contains(path, "/") {
		path = "library/" + path
	}
	return Repository{Upstream: upstream, Path: path}
}

// DockerHub is the upstream name of Docker Hub, the default registry for short image names.
const DockerHub = "docker.io"

// DockerHubHost is the host name of Docker Hub's registry API. Some image names, such as those in Bitnami's Helm
// charts, use it instead of DockerHub.
const DockerHubHost = "registry-1.docker.io"

// DefaultHostedPrefix is the default name of the farm's own registry.
const DefaultHostedPrefix = "farm.internal"

// DockerHubAliases returns the other host names of Docker Hub.
func DockerHubAliases() []string {
	return []string{DockerHubHost, "index.docker.io", "registry.hub.docker.com"}
}

// CanonicalUpstream returns DockerHub for the aliases of Docker Hub, and any other name unchanged.
func CanonicalUpstream(name string) string {
	if slices.Contains(DockerHubAliases(), name) {
		return DockerHub
	}
	return name
}

// looksLikeHost reports whether the first element of an image name is a host, using the rules of the
// distribution/reference library.
func looksLikeHost(element string) bool {
	return strings.ContainsAny(element, ".:") || element == "localhost"
}

// CheckPath returns ErrNameInvalid unless path is a valid repository name of at most maxNameBytes bytes. Each
// slash-separated element must match [a-z0-9]+((\.|_|__|-+)[a-z0-9]+)* (OCI distribution specification). The first
// element may also end with a port, because it can be an upstream name.
func CheckPath(path string) error {
	if path == "" || len(path) > maxNameBytes {
		return fmt.Errorf("%w: empty or too long (%d characters)", ErrNameInvalid, len(path))
	}

	for i, element := range strings.Split(path, "/") {
		if i == 0 {
			host, port, ok := strings.Cut(element, ":")
			if ok && isPort(port) {
				element = host
			}
		}

		if !validElement(element) {
			return fmt.Errorf("%w: %.80q must consist of lowercase letters and digits, separated by '.', '_' or '-'",
				ErrNameInvalid, element)
		}
	}

	return nil
}

// validElement reports whether s is a valid element of a repository name: lower-case letters and digits, with single
// separators (".", "_", "__" or dashes) between them. It returns false for "".
func validElement(s string) bool {
	alnumBefore := false
	for i := 0; i < len(s); {
		if isLowerAlnum(s[i]) {
			alnumBefore = true
			i++
			continue
		}

		n := separatorLen(s[i:])
		if n == 0 || !alnumBefore || i+n >= len(s) || !isLowerAlnum(s[i+n]) {
			return false
		}
		i += n
	}
	return alnumBefore
}

// separatorLen returns the length of the separator at the start of s, or 0 if there is none. s must not be empty.
func separatorLen(s string) int {
	switch s[0] {
	case '.':
		return 1
	case '_':
		if len(s) > 1 && s[1] == '_' {
			return 2
		}
		return 1
	case '-':
		return len(s) - len(strings.TrimLeft(s, "-"))
	}
	return 0
}

// SameRegistry reports whether two host names, each with an optional port, refer to the same registry. It ignores case
// and port 443, and treats all of Docker Hub's host names as equal.
func SameRegistry(a, b string) bool {
	canonical := func(host string) string {
		return CanonicalUpstream(strings.ToLower(strings.TrimSuffix(host, ":443")))
	}
	return canonical(a) == canonical(b)
}

// UserAgent is the User-Agent header of requests to registries. Some reverse proxies route a request to the registry
// only if this header contains "docker".
const UserAgent = "pullonce (docker-compatible)"
