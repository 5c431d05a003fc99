package hostnet

import (
	"net/netip"
	"slices"
)

// IsLocalhost reports whether a listener on ip is reachable as "localhost".
func IsLocalhost(ip netip.Addr) bool {
	ip = ip.Unmap()
	return ip.IsUnspecified() || slices.Contains(localhost(), ip)
}

func localhost() []netip.Addr {
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()}
}

// WithLocalhost returns a copy of addresses, extended so that any port reachable as localhost is bound on both
// 127.0.0.1 and ::1. Clients try both addresses, so if a server bound only one, another local user could intercept
// connections on the other.
func WithLocalhost(addresses ...string) []string {
	all := slices.Clone(addresses)
	for _, address := range addresses {
		a, err := netip.ParseAddrPort(address)
		if err != nil || a.Port() == 0 || !IsLocalhost(a.Addr()) {
			continue
		}

		for _, ip := range localhost() {
			wanted := netip.AddrPortFrom(ip, a.Port())
			isBound := slices.ContainsFunc(all, func(listen string) bool {
				bound, err := netip.ParseAddrPort(listen)
				return err == nil && Covers(bound, wanted)
			})
			if !isBound {
				all = append(all, wanted.String())
			}
		}
	}

	return all
}

// Covers reports whether a socket that is bound to one address receives the traffic that is sent to another.
func Covers(bound, to netip.AddrPort) bool {
	if bound.Port() != to.Port() {
		return false
	}
	ip := bound.Addr().Unmap()
	if ip == netip.IPv4Unspecified() {
		return to.Addr().Unmap().Is4()
	}
	return ip == to.Addr().Unmap() || ip == netip.IPv6Unspecified()
}
