package p2pengineapi

import (
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A Naming holds the node's settings that determine which repository an image name refers to. The zero value
// recognizes no names.
type Naming struct {
	Listen          []netip.AddrPort `json:"listen,omitempty"` // the registry's addresses
	DefaultUpstream string           `json:"default_upstream,omitempty"`
	Upstreams       []string         `json:"upstreams,omitempty"`
	HostedPrefix    string           `json:"hosted_prefix,omitempty"`
}

// NewNaming returns the Naming of a registry with the given settings.
func NewNaming(names oci.Names, listen []string) Naming {
	n := Naming{DefaultUpstream: names.Default, Upstreams: names.Upstreams, HostedPrefix: names.HostedPrefix}
	for _, address := range hostnet.WithLocalhost(listen...) {
		if a, err := netip.ParseAddrPort(address); err == nil {
			n.Listen = append(n.Listen, a)
		}
	}
	return n
}

// A Match describes how an image name relates to the farm.
type Match int

// The results of Naming.Resolve.
const (
	// Unrelated names belong to another registry, or are invalid.
	Unrelated Match = iota
	// Possible names have the form of a hosted image, but an address that may belong to another farm.
	Possible
	// Certain names begin with an upstream, the hosted prefix or an address of this node.
	Certain
)

// Resolve returns the repository that an engine's image name refers to. address is the name's first element, and path
// is the rest, without a tag or digest. The repository is zero if the name is Unrelated.
func (n Naming) Resolve(address, path string) (oci.Repository, Match) {
	names := oci.Names{Default: n.DefaultUpstream, Upstreams: n.Upstreams, HostedPrefix: n.HostedPrefix}
	host, port, _ := net.SplitHostPort(address)

	ns := ""
	match := Possible
	switch {
	case names.Serves(oci.CanonicalUpstream(address)):
		ns = address
		match = Certain
	case n.IsListener(address):
		match = Certain
	case n.HostedPrefix != "" && strings.EqualFold(host, n.HostedPrefix):
		names.Default = n.HostedPrefix
		if n.hasPort(port) {
			match = Certain
		}
	}

	repo, err := names.Repository(path, ns)
	isHosted := n.HostedPrefix != "" && repo.Upstream == n.HostedPrefix
	isRelated := match == Certain || isHosted
	if err != nil || !isRelated {
		return oci.Repository{}, Unrelated
	}
	return repo, match
}

// IsListener reports whether a connection from this host to address can only reach this node. The address must include
// its port, because Podman names local builds "localhost/NAME".
func (n Naming) IsListener(address string) bool {
	a, err := netip.ParseAddrPort(address)
	isLoopback := err == nil && a.Addr().IsLoopback() && a.String() == address // excludes the address in a GrantName

	for _, l := range n.Listen {
		switch {
		case address == l.String():
			return true
		case isLoopback && l.Addr().IsUnspecified() && a.Port() == l.Port():
			return true
		case address == "localhost:"+portOf(l) && hostnet.IsLocalhost(l.Addr()):
			return true
		}
	}
	return false
}

func (n Naming) hasPort(port string) bool {
	return slices.ContainsFunc(n.Listen, func(l netip.AddrPort) bool { return portOf(l) == port })
}

func portOf(a netip.AddrPort) string { return strconv.Itoa(int(a.Port())) }
