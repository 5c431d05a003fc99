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

// WithLocalhost returns addresses followed by any loopback addresses needed to fully cover localhost on their ports.
// Clients try both 127.0.0.1 and ::1, so if a server binds only one, another local user could intercept connections on
// the other.
func WithLocalhost(addresses ...string) []string {
	all := slices.Clone(addresses)
	for _, address := range addresses {
		a, err := netip.ParseAddrPort(address)
		if err != nil || a.Port() == 0 || !IsLocalhost(a.Addr()) {
			continue
		}
		for _, ip := range localhost() {
			wanted := netip.AddrPortFrom(ip, a.Port())
			if !slices.ContainsFunc(all, func(listen string) bool { return covers(listen, wanted) }) {
				all = append(all, wanted.String())
			}
		}
	}
	return all
}

// covers reports whether a listener on the address listen accepts connections to the address to.
func covers(listen string, to netip.AddrPort) bool {
	a, err := netip.ParseAddrPort(listen)
	if err != nil || a.Port() != to.Port() {
		return false
	}
	ip := a.Addr().Unmap()
	if ip == netip.IPv4Unspecified() {
		return to.Addr().Is4()
	}
	return ip == to.Addr() || ip == netip.IPv6Unspecified()
}
