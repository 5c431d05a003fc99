// Package hostnet abstracts the host's network stack: listening, dialing, name resolution and route lookups.
//
// Start with the Network interface, which OS implements. Nodes open all sockets through it, so tests can run entire
// nodes on an in-memory network (test/simnet). All methods are safe for concurrent use.
package hostnet

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"syscall"
)

// A Network is the network stack of one host. Its methods use the same network names, address formats and errors as
// package net.
type Network interface {
	// Listen opens a TCP or unix socket. control may be nil.
	Listen(ctx context.Context, network, address string, control Control) (net.Listener, error)
	// ListenPacket opens a UDP socket.
	ListenPacket(ctx context.Context, network, address string) (net.PacketConn, error)
	// Dial connects to a TCP or unix socket. ctx limits only the time to connect. control may be nil.
	Dial(ctx context.Context, network, address string, control Control) (net.Conn, error)
	// Resolve returns the addresses of a host name. An IP address resolves to itself.
	Resolve(ctx context.Context, host string) ([]netip.Addr, error)
	// Route returns the source address that this host would use for the given destination. It sends no packets.
	Route(to netip.Addr) (from netip.Addr, err error)
	// Addresses returns the addresses of this host.
	Addresses() ([]netip.Addr, error)
	// IsExternal reports whether ip is assigned to an active, non-loopback interface of this host.
	IsExternal(ip netip.Addr) bool
	// CheckOnHost returns an error unless client is this host or one of its containers. local is the address that the
	// client connected to.
	CheckOnHost(client, local netip.Addr) error
}

// A Control function is called with a socket and its resolved address before binding or connecting, like
// net.Dialer.Control. Returning an error aborts the attempt.
type Control = func(network, address string, socket syscall.RawConn) error

// OS implements Network using the operating system.
type OS struct {
	// Source is the source address for IPv4 loopback connections. By default, Linux uses 127.0.0.1, so all nodes on a
	// machine would count as one client for per-client limits. Source is ignored unless it is an IPv4 loopback address.
	Source netip.Addr
	// Cluster resolves the names of Kubernetes Services.
	Cluster ClusterDNS
}

// Listen implements Network. Accepted connections inherit the socket options that control sets.
func (OS) Listen(ctx context.Context, network, address string, control Control) (net.Listener, error) {
	config := net.ListenConfig{Control: control}
	// Go listens with Multipath TCP by default. Linux accepts TCP options on such a listener, but does not pass them on
	// to its ordinary TCP connections.
	config.SetMultipathTCP(false)
	return config.Listen(ctx, network, address)
}

// ListenPacket implements Network.
func (OS) ListenPacket(ctx context.Context, network, address string) (net.PacketConn, error) {
	return new(net.ListenConfig).ListenPacket(ctx, network, address)
}

// Dial implements Network.
func (o OS) Dial(ctx context.Context, network, address string, control Control) (net.Conn, error) {
	dialer := net.Dialer{Control: control}
	to, _ := netip.ParseAddrPort(address) // host names are treated as non-loopback
	if network == "tcp" && isLoopback4(o.Source) && isLoopback4(to.Addr()) {
		dialer.LocalAddr = &net.TCPAddr{IP: o.Source.AsSlice()}
	}

	host, port, _ := net.SplitHostPort(address) // host is "" for a unix socket
	if name, ok := o.Cluster.serviceName(host); ok {
		dialer.Resolver = o.Cluster.resolver()
		address = net.JoinHostPort(name, port)
	}

	return dialer.DialContext(ctx, network, address)
}

func isLoopback4(a netip.Addr) bool { return a.Is4() && a.IsLoopback() }

// Resolve implements Network.
func (o OS) Resolve(ctx context.Context, host string) ([]netip.Addr, error) {
	if ip, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{ip.Unmap()}, nil // the resolver would drop an IPv6 zone
	}

	resolver := net.DefaultResolver
	if name, ok := o.Cluster.serviceName(host); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, clusterLookupTimeout)
		defer cancel()
		resolver = o.Cluster.resolver()
		host = name
	}

	ips, err := resolver.LookupNetIP(ctx, "ip", host)
	for i := range ips {
		ips[i] = ips[i].Unmap()
	}
	return ips, err
}

// Route implements Network. Connecting a UDP socket makes the kernel choose a source address.
func (OS) Route(to netip.Addr) (netip.Addr, error) {
	const anyPort = 9
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, anyPort)))
	if err != nil {
		return netip.Addr{}, err
	}
	defer func() { _ = conn.Close() }()
	return conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap(), nil
}

// Addresses implements Network.
func (OS) Addresses() ([]netip.Addr, error) {
	prefixes, err := net.InterfaceAddrs()
	return addressesOf(prefixes), err
}

// IsExternal implements Network. It queries the kernel once for each interface, which is slow on a host with many
// containers.
func (OS) IsExternal(ip netip.Addr) bool {
	interfaces, _ := net.Interfaces()
	for _, i := range interfaces {
		if i.Flags&net.FlagUp == 0 || i.Flags&net.FlagLoopback != 0 {
			continue
		}

		prefixes, _ := i.Addrs() // the interface may have disappeared meanwhile
		if slices.Contains(addressesOf(prefixes), ip) {
			return true
		}
	}
	return false
}

func addressesOf(prefixes []net.Addr) []netip.Addr {
	var all []netip.Addr
	for _, p := range prefixes {
		if prefix, err := netip.ParsePrefix(p.String()); err == nil {
			all = append(all, prefix.Addr().Unmap())
		}
	}
	return all
}

// HasAddress reports whether ip is an address of the host. It returns false if the addresses cannot be listed.
func HasAddress(n Network, ip netip.Addr) bool {
	all, _ := n.Addresses()
	return slices.Contains(all, ip.WithZone("").Unmap())
}

// ClientNetwork returns the address that identifies c's client for per-client limits, or the zero Addr if c has no IP
// address.
//
// IPv6 clients are grouped by /64 prefix, because one host can use an entire prefix. Clients in this host's prefix are
// not grouped, because the whole farm may share that prefix.
func ClientNetwork(c net.Conn) netip.Addr {
	remote := ipOf(c.RemoteAddr())
	if !remote.Is6() {
		return remote
	}
	network := netip.PrefixFrom(remote, 64).Masked()
	if network.Contains(ipOf(c.LocalAddr())) {
		return remote
	}
	return network.Addr()
}

func ipOf(a net.Addr) netip.Addr {
	if a == nil {
		return netip.Addr{}
	}
	address, _ := netip.ParseAddrPort(a.String())
	return address.Addr().Unmap().WithZone("")
}
