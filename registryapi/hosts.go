package registryapi

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// hostFilter validates Host headers to prevent DNS rebinding attacks.
type hostFilter struct {
	knownHeaders map[string]bool // exact header values to accept; a fast path for most requests
	names        map[string]bool
	addrs        map[netip.Addr]bool
	// anyAddr is set if the server listens on all addresses. Accepting any IP address is safe, because DNS rebinding
	// requires a name.
	anyAddr bool
}

// newHostFilter returns a filter that accepts localhost, loopback addresses, the given names and the host part of each
// listen address.
func newHostFilter(listen, names []string) (hostFilter, error) {
	h := hostFilter{
		knownHeaders: map[string]bool{},
		names:        map[string]bool{"localhost": true},
		addrs:        map[netip.Addr]bool{},
	}

	var problems []error
	for _, name := range names {
		if name == "" || strings.ContainsAny(name, ":/ ") {
			problems = append(problems, fmt.Errorf("host name %q must not contain a port, a path or spaces", name))
		}
		h.names[strings.ToLower(name)] = true
	}

	for _, address := range listen {
		if err := h.addListen(address); err != nil {
			problems = append(problems, err)
		}
	}

	return h, errors.Join(problems...)
}

// addListen adds the host part of a listen address to the filter. If the host is empty, 0.0.0.0 or [::], the filter
// accepts all IP addresses.
func (h *hostFilter) addListen(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("listen address %q: %w", address, err)
	}
	h.knownHeaders["localhost:"+port] = true

	addr, err := netip.ParseAddr(host)
	unspecified := err == nil && addr.IsUnspecified()
	switch {
	case host == "" || unspecified:
		h.anyAddr = true
	case err == nil:
		h.addrs[addr.WithZone("").Unmap()] = true
		h.knownHeaders[address] = true
	default:
		h.names[strings.ToLower(host)] = true
		h.knownHeaders[strings.ToLower(address)] = true
	}

	return nil
}

// allow reports whether a Host header matches one of this node's host names, one of its listen addresses or a loopback
// address. The port is ignored.
func (h *hostFilter) allow(host string) bool {
	if h.knownHeaders[host] {
		return true
	}

	name := strings.ToLower(strings.TrimSuffix(withoutPort(host), "."))
	if h.names[name] {
		return true
	}

	addr, err := netip.ParseAddr(name)
	if err != nil {
		return false
	}
	addr = addr.WithZone("").Unmap()
	return addr.IsLoopback() || h.anyAddr || h.addrs[addr]
}

// namesFor returns the rules for resolving repository names in r. If the client uses the farm's name, unqualified
// names refer to hosted repositories.
func (h *Handler) namesFor(r *http.Request) oci.Names {
	names := h.cfg.Names
	names.IsSelf = func(address string) bool { return h.isSelf(r, address) }
	if h.usesFarmName(r) {
		names.Default = names.HostedPrefix
	} else if isOllama(r) && names.Serves(oci.OllamaRegistry) {
		names.Default = oci.OllamaRegistry
	}
	return names
}

// isSelf reports whether address refers to this node from the perspective of r's client. The port must match the
// request's port, because another port may belong to another registry. A loopback address matches only for clients on
// this host.
func (h *Handler) isSelf(r *http.Request, address string) bool {
	name, host := withoutPort(address), withoutPort(r.Host)
	if portOf(address) != portOf(r.Host) {
		return false
	}
	if strings.EqualFold(name, host) {
		return true
	}

	addr, err := netip.ParseAddr(name)
	switch {
	case strings.EqualFold(name, "localhost"), err == nil && addr.IsLoopback():
		return h.isFromThisHost(r)
	case err != nil:
		return h.hosts.names[strings.ToLower(name)]
	}
	return h.hosts.allow(name) && hostnet.HasAddress(h.cfg.Network, addr)
}

func (h *Handler) isFromThisHost(r *http.Request) bool {
	client, err := netip.ParseAddrPort(r.RemoteAddr)
	if err != nil {
		return false
	}
	addr := client.Addr().WithZone("").Unmap()
	return addr.IsLoopback() || hostnet.HasAddress(h.cfg.Network, addr)
}

// usesFarmName reports whether the client addresses the registry by the farm's host name (Names.HostedPrefix), with any
// port. The name is in the Host header, unless containerd connects to an address from hosts.toml and passes the name in
// the ns query parameter. A configured upstream on another port of that host is a different registry.
func (h *Handler) usesFarmName(r *http.Request) bool {
	if h.cfg.Hosting == nil {
		return false
	}
	if !h.hosts.knownHeaders[r.Host] && h.isFarmName(r.Host) {
		return true
	}

	ns := nsOf(r)
	return h.isFarmName(ns) && !slices.Contains(h.cfg.Names.Upstreams, ns)
}

func (h *Handler) isFarmName(address string) bool {
	return strings.EqualFold(strings.TrimSuffix(withoutPort(address), "."), h.cfg.Names.HostedPrefix)
}

func portOf(text string) string {
	if _, port, err := net.SplitHostPort(text); err == nil {
		return port
	}
	return ""
}

// withoutPort returns the host part of "host:port" or "[host]:port", without brackets. Other input is returned
// unchanged.
func withoutPort(host string) string {
	if strings.HasPrefix(host, "[") {
		inside, after, ok := strings.Cut(host[1:], "]")
		junkFollows := after != "" && !isPort(after)
		if !ok || junkFollows {
			return host
		}
		return inside
	}

	if i := strings.IndexByte(host, ':'); i >= 0 && isPort(host[i:]) {
		return host[:i]
	}
	return host
}

// isPort reports whether text is a colon followed by digits.
func isPort(text string) bool {
	return text[0] == ':' && strings.Trim(text[1:], "0123456789") == ""
}
