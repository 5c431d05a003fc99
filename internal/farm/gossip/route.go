package gossip

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	routeCheckInterval = 2 * time.Second // interval between route checks
	lookupTimeout      = time.Second     // total for all seeds; delays startup while DNS is down
)

// A Route identifies the local address from which this host reaches the farm, which is the address that the node
// advertises. The first interface would be a poor choice: it is often a bridge such as docker0, with the same address
// on all hosts.
type Route struct {
	From netip.Addr
	to   netip.Addr // a seed or member; invalid when From is a guess
}

// FindRoute returns the route to the seeds of cfg. It falls back to the route to a known member, then to the default
// route, and then to any address of this host. It sends no packets except DNS queries.
func FindRoute(ctx context.Context, cfg Config) Route {
	if r, ok := findRoute(ctx, cfg); ok {
		return r
	}
	return Route{From: anyHostAddress(cfg)}
}

// AwaitChange blocks until the source address for reaching the farm differs from r.From, and returns the new address.
// Losing all routes does not count as a change. It returns false if ctx is done first.
func (r Route) AwaitChange(ctx context.Context, cfg Config) (netip.Addr, bool) {
	for sleep.For(ctx, routeCheckInterval) == nil {
		if from, ok := sourceAddress(cfg.Network, r.to); ok && from == r.From {
			continue // so that an idle node sends no DNS queries
		}
		found, ok := findRoute(ctx, cfg)
		if !ok {
			continue
		}
		if found.From != r.From {
			return found.From, true
		}
		r = found
	}
	return netip.Addr{}, false
}

// findRoute returns the route to a seed, a known member or the default gateway, and whether there is one. It prefers
// seeds, because two hosts that followed each other's addresses could keep swapping their networks.
func findRoute(ctx context.Context, cfg Config) (Route, bool) {
	route := func(to netip.Addr) (Route, bool) {
		if !cfg.canAdvertise(to) {
			return Route{}, false
		}
		from, ok := sourceAddress(cfg.Network, to)
		// A non-external address may exist on every host: kube-proxy assigns service addresses to an interface that is
		// down, and load balancers assign theirs to loopback.
		if from == to && !cfg.Network.IsExternal(to) {
			return Route{}, false
		}
		return Route{From: from, to: to}, ok
	}
	for _, seed := range seedAddresses(ctx, cfg) {
		if r, ok := route(seed); ok {
			return r, true
		}
	}
	for _, address := range ReadAddresses(cfg.AddressFile) {
		r, ok := route(netip.MustParseAddrPort(address).Addr())
		if ok && r.From != r.to { // a member may advertise a bridge that this host has too
			return r, true
		}
	}
	// These addresses are reserved for documentation, so they match only a default route.
	for _, outside := range []string{"192.0.2.1", "2001:db8::1"} {
		if r, ok := route(netip.MustParseAddr(outside)); ok {
			return Route{From: r.From}, true
		}
	}
	return Route{}, false
}

// seedAddresses returns the IP addresses of the seeds in a stable order, although DNS servers rotate their records.
func seedAddresses(ctx context.Context, cfg Config) []netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var all []netip.Addr
	for _, seed := range cfg.Seeds {
		host, _, _ := parseSeed(seed)            // Validate reports an error
		ips, _ := cfg.Network.Resolve(ctx, host) // join logs an error
		slices.SortFunc(ips, netip.Addr.Compare)
		all = append(all, ips...)
	}
	return all
}

// sourceAddress returns the local address from which the kernel would send to another host, or false if there is no
// route.
func sourceAddress(host hostnet.Network, to netip.Addr) (netip.Addr, bool) {
	if !to.IsValid() || to.IsLoopback() || to.Zone() != "" {
		return netip.Addr{}, false
	}
	from, err := host.Route(to)
	return from, err == nil && from.Zone() == ""
}

// anyHostAddress returns the first address of this host that others could reach, preferring IPv4, or else the loopback
// address.
func anyHostAddress(cfg Config) netip.Addr {
	all, _ := cfg.Network.Addresses()
	all = slices.DeleteFunc(all, func(a netip.Addr) bool { return !a.IsGlobalUnicast() || !cfg.canAdvertise(a) })
	if len(all) == 0 {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return all[max(0, slices.IndexFunc(all, netip.Addr.Is4))]
}

// canAdvertise reports whether Listen accepts the IP version of a.
func (c Config) canAdvertise(a netip.Addr) bool {
	listen, _ := netip.ParseAddrPort(c.Listen) // Validate reports an error
	return a.Is4() || !listen.Addr().Is4()
}
