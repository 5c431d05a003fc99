package adminserver

import (
	"net"
	"net/http"
	"net/netip"
	"strings"
)

// allowedHosts is the set of hosts that are accepted in the Host header. The check prevents DNS rebinding attacks: a
// web page can point its own host name at a loopback address, but the browser still sends that name in the header.
type allowedHosts struct {
	anyAddr bool // accept any IP address; only names are subject to DNS rebinding
	names   map[string]bool
	addrs   map[netip.Addr]bool
}

// newAllowedHosts returns the hosts that cfg allows: localhost, cfg.Hosts, and the hosts of cfg.Listen.
func newAllowedHosts(cfg Config) allowedHosts {
	a := allowedHosts{names: map[string]bool{"localhost": true}, addrs: map[netip.Addr]bool{}}
	for _, name := range cfg.Hosts {
		a.names[strings.ToLower(name)] = true
	}

	for _, address := range cfg.Listen {
		host, _, err := net.SplitHostPort(address)
		if err != nil {
			continue // reported by Config.Validate
		}

		addr, err := netip.ParseAddr(host)
		unspecified := err == nil && addr.IsUnspecified()
		switch {
		case host == "" || unspecified:
			a.anyAddr = true
		case err == nil:
			a.addrs[normalize(addr)] = true
		default:
			a.names[strings.ToLower(host)] = true
		}
	}
	return a
}

// allow reports whether a Host header value is an allowed name, a listen address or a loopback address. It ignores the
// port.
func (a allowedHosts) allow(host string) bool {
	name := strings.ToLower(hostname(host))
	if a.names[name] {
		return true
	}

	addr, err := netip.ParseAddr(name)
	if err != nil {
		return false
	}
	addr = normalize(addr)
	return addr.IsLoopback() || a.anyAddr || a.addrs[addr]
}

// hostname strips the port and any square brackets from a Host header value. It returns "" if the value is malformed.
func hostname(host string) string {
	if inside, ok := strings.CutPrefix(host, "["); ok && strings.HasSuffix(host, "]") {
		return strings.TrimSuffix(inside, "]")
	}
	if !strings.Contains(host, ":") {
		return host
	}

	name, _, err := net.SplitHostPort(host)
	if err != nil {
		return ""
	}
	return name
}

// normalize strips the zone from addr and converts an IPv4-mapped address to IPv4.
func normalize(addr netip.Addr) netip.Addr { return addr.WithZone("").Unmap() }

// setSecurityHeaders prevents browsers from caching, embedding or executing the response.
func setSecurityHeaders(h http.Header) {
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("X-Content-Type-Options", "nosniff")
}
