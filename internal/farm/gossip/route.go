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
	routeCheckInterval = 2 * time.Second
	lookupTimeout      = time.Second // for all seeds together; kept short because it delays startup
)

// A Route identifies the local address that this host uses to reach the farm. The node advertises this address rather
// than the first interface's, because bridges such as docker0 have the same address on every host.
type Route struct {
	From netip.Addr
	to   netip.Addr // a seed or member; invalid when From is a guess
}

// IsGuess reports whether r.From was chosen without knowing the address of any other host in the farm.
func (r Route) IsGuess() bool { return !r.to.IsValid() }

// FindRoute returns the route to the seeds of cfg. It falls back to the route to a known member, then to the default
// route, and then to any address of this host. It sends no packets except DNS queries.
func FindRoute(ctx context.Context, cfg Config) Route {
	if r, ok := findRoute(ctx, cfg); ok {
		return r
	}
	return Route{From: anyHostAddress(cfg)}
}

// AwaitChange blocks until this host's source address for the farm differs from r.From, and returns the new address. It
// keeps waiting while there is no route, and returns false if ctx is done.
func (r Route) AwaitChange(ctx context.Context, cfg Config) (netip.Addr, bool) {
	for sleep.For(ctx, routeCheckInterval) == nil {
		if from, ok := sourceAddress(cfg.Network, r.to); ok && from == r.From {
			continue // skip findRoute to avoid DNS queries on an idle node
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

// findRoute returns the route to a seed, a known member or the default gateway, in that order of preference. It returns
// false if there is no route. Seeds come first because their addresses are stable. If two hosts each chose a route
// based on the other's address, they could keep switching networks indefinitely.
func findRoute(ctx context.Context, cfg Config) (Route, bool) {
	for _, seed := range seedAddresses(ctx, cfg) {
		if r, ok := routeTo(cfg, seed); ok {
			return r, true
		}
	}

	for _, address := range ReadAddresses(cfg.AddressFile) {
		if r, ok := RouteToMember(cfg, netip.MustParseAddrPort(address).Addr()); ok {
			return r, true
		}
	}

	// These addresses are reserved for documentation, so they match only a default route.
	for _, outside := range []string{"192.0.2.1", "2001:db8::1"} {
		if r, ok := routeTo(cfg, netip.MustParseAddr(outside)); ok {
			return Route{From: r.From}, true
		}
	}

	return Route{}, false
}

// RouteToMember returns the route to another member's IP address, or false if there is none that the node can
// advertise.
func RouteToMember(cfg Config, to netip.Addr) (Route, bool) {
	r, ok := routeTo(cfg, to)
	return r, ok && r.From != to // skip bridge addresses that this host also has
}

func routeTo(cfg Config, to netip.Addr) (Route, bool) {
	if !cfg.canAdvertise(to) {
		return Route{}, false
	}

	from, ok := sourceAddress(cfg.Network, to)
	// Ignore a destination that is assigned to this host but not to an external interface, such as a kube-proxy service
	// address or a load balancer address on loopback. Every host may have that same address, so the node must not
	// advertise it.
	if from == to && !cfg.Network.IsExternal(to) {
		return Route{}, false
	}
	return Route{From: from, to: to}, ok
}

// seedAddresses returns the seeds' IP addresses. It sorts each seed's addresses, because DNS servers rotate their
// records.
func seedAddresses(ctx context.Context, cfg Config) []netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()

	var all []netip.Addr
	for _, seed := range cfg.Seeds {
		host, _, _ := parseSeed(seed)            // checked by Validate
		ips, _ := cfg.Network.Resolve(ctx, host) // join logs lookup errors
		slices.SortFunc(ips, netip.Addr.Compare)
		all = append(all, ips...)
	}
	return all
}

// sourceAddress returns the local address that the kernel uses to reach the given destination, or false if there is no
// route.
func sourceAddress(host hostnet.Network, to netip.Addr) (netip.Addr, bool) {
	if !to.IsValid() || to.IsLoopback() || to.Zone() != "" {
		return netip.Addr{}, false
	}
	from, err := host.Route(to)
	return from, err == nil && from.Zone() == ""
}

// anyHostAddress returns a global unicast address of this host, preferring IPv4. It falls back to the loopback address.
func anyHostAddress(cfg Config) netip.Addr {
	all, _ := cfg.Network.Addresses()
	all = slices.DeleteFunc(all, func(a netip.Addr) bool { return !a.IsGlobalUnicast() || !cfg.canAdvertise(a) })
	if len(all) == 0 {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return all[max(0, slices.IndexFunc(all, netip.Addr.Is4))]
}

// canAdvertise reports whether c.Listen supports the given address's IP family.
func (c Config) canAdvertise(a netip.Addr) bool {
	listen, _ := netip.ParseAddrPort(c.Listen) // checked by Validate
	return a.Is4() || !listen.Addr().Is4()
}
