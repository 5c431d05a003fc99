// Package simnet provides an in-memory IP network for tests, with TCP, UDP, Unix sockets and DNS. It blocks only on
// channels and timers, so it works in a testing/synctest bubble.
//
// Start with [New] and [Network.AddHost]. Each [Host] connects to a switch through a [NetworkLink] with a rate and a
// delay. A [Process] owns sockets and implements hostnet.Network.
//
// Tests can disconnect a host or partition two hosts. The TCP model covers what a program can observe: buffering,
// backpressure, refused connections, resets and keepalive timeouts. There is no congestion control or random packet
// loss.
//
// All types are safe for concurrent use.
package simnet

import (
	"cmp"
	"math"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// A NetworkLink connects a host to the switch. All of the host's connections share the link's bandwidth.
type NetworkLink struct {
	Up, Down int64         // upload and download bytes per second; 0 selects the LAN rate
	Delay    time.Duration // one-way; a packet incurs both hosts' delays
}

// LAN returns the default link, with a rate of 1 Gbit/s and a host-to-host round-trip time of 0.2 ms.
func LAN() NetworkLink {
	return NetworkLink{Up: 125_000_000, Down: 125_000_000, Delay: 50 * time.Microsecond}
}

// A Path restricts traffic between two hosts, in addition to their link limits. The zero value has no effect.
type Path struct {
	Rate    int64 // bytes per second in each direction; 0 means no limit
	Rejects bool  // a firewall refuses new connections
}

// loopbackDelay is the latency within a host. With zero latency, a client polling its own host would prevent the
// virtual clock from advancing.
const loopbackDelay = 10 * time.Microsecond

// A Network is a set of hosts on one switch.
type Network struct {
	// mu guards the state of the whole network, including hosts and sockets. It is never held while blocking.
	mu            sync.Mutex
	hosts         map[netip.Addr]*Host
	names         map[string][]netip.Addr
	partitions    map[[2]*Host]bool
	paths         map[[2]*Host]Path
	pathBusyUntil map[[2]*Host]time.Time
	lookupTime    time.Duration
	pathsChanged  chan struct{} // closed and replaced to wake goroutines blocked by a partition
}

// New returns a network without hosts.
func New() *Network {
	return &Network{
		hosts:         map[netip.Addr]*Host{},
		names:         map[string][]netip.Addr{},
		partitions:    map[[2]*Host]bool{},
		paths:         map[[2]*Host]Path{},
		pathBusyUntil: map[[2]*Host]time.Time{},
		pathsChanged:  make(chan struct{}),
	}
}

// A Host is a simulated machine with one IP address in addition to loopback. Tests can use the embedded Process to run
// their own clients and servers.
type Host struct {
	*Process
	network *Network
	ip      netip.Addr

	networkLink                NetworkLink
	disconnected               bool
	dropsUDP                   bool
	upBusyUntil, downBusyUntil time.Time
	sent, received             int64
	listeners                  map[endpoint]*listener
	packetConns                map[endpoint]*packetConn
	lastPort                   uint16
	processes                  []*Process
}

// AddHost connects a new host with a LAN link. It panics if the address is taken.
func (n *Network) AddHost(ip netip.Addr) *Host {
	h := &Host{
		network:     n,
		ip:          ip,
		networkLink: LAN(),
		listeners:   map[endpoint]*listener{},
		packetConns: map[endpoint]*packetConn{},
	}
	h.Process = h.NewProcess()

	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[ip] != nil {
		panic("simnet: duplicate host address " + ip.String())
	}
	n.hosts[ip] = h
	return h
}

// SetName makes a DNS name resolve to ips. If ips is empty, the name no longer resolves.
func (n *Network) SetName(name string, ips ...netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.names[name] = slices.Clone(ips)
}

// Partition silently drops all traffic between a and b, in both directions, until Heal.
func (n *Network) Partition(a, b *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partitions[[2]*Host{a, b}] = true
	n.partitions[[2]*Host{b, a}] = true
}

// SetPath applies the restrictions in p to traffic between a and b until Heal is called.
func (n *Network) SetPath(a, b *Host, p Path) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.paths[[2]*Host{a, b}] = p
	n.paths[[2]*Host{b, a}] = p
}

// SetLookupTime delays DNS lookups in Dial by d, as if the first name server were unresponsive.
func (n *Network) SetLookupTime(d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lookupTime = d
}

// BlackholeConns silently drops all traffic on existing connections between a and b, like a NAT gateway that has lost
// its state. New connections are unaffected.
func (n *Network) BlackholeConns(a, b *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, p := range a.processes {
		for s := range p.sockets {
			if c, ok := s.(*conn); ok && c.peer.process.host == b {
				c.dropped = true
				c.peer.dropped = true
			}
		}
	}
}

// Heal undoes every Partition and SetPath. Connections that have not timed out resume.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.partitions)
	clear(n.paths)
	n.wakePathWaiters()
}

// Close kills every process, which stops the network's goroutines.
func (n *Network) Close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, h := range n.hosts {
		for _, p := range h.processes {
			p.kill()
		}
	}
}

func (n *Network) wakePathWaiters() {
	close(n.pathsChanged)
	n.pathsChanged = make(chan struct{})
}

// isOpen reports whether packets can pass between two hosts. A nil destination is unreachable.
func (n *Network) isOpen(from, to *Host) bool {
	if from == to {
		return true
	}
	return to != nil && !from.disconnected && !to.disconnected && !n.partitions[[2]*Host{from, to}]
}

// wait blocks until either channel is ready or the deadline passes. It ignores nil channels and a zero deadline. The
// caller must hold n.mu, which wait releases while it blocks.
func (n *Network) wait(a, b <-chan struct{}, until time.Time) {
	var expired <-chan time.Time
	if !until.IsZero() {
		timer := time.NewTimer(time.Until(until))
		defer timer.Stop()
		expired = timer.C
	}

	n.mu.Unlock()
	defer n.mu.Lock()
	select {
	case <-a:
	case <-b:
	case <-expired:
	}
}

// IP returns the host's address.
func (h *Host) IP() netip.Addr { return h.ip }

// SetNetworkLink changes the host's link. The change also affects open connections.
func (h *Host) SetNetworkLink(l NetworkLink) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	l.Up = cmp.Or(l.Up, LAN().Up)
	l.Down = cmp.Or(l.Down, LAN().Down)
	h.networkLink = l
}

// Disconnect silently drops all traffic between the host and others until Reconnect. Loopback still works.
func (h *Host) Disconnect() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.disconnected = true
}

// Reconnect undoes Disconnect.
func (h *Host) Reconnect() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.disconnected = false
	h.network.wakePathWaiters()
}

// IsConnected reports whether the host is connected to the switch. See Disconnect.
func (h *Host) IsConnected() bool {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return !h.disconnected
}

// delay returns the one-way delay to another host.
func (h *Host) delay(to *Host) time.Duration {
	if h == to {
		return loopbackDelay
	}
	return h.networkLink.Delay + to.networkLink.Delay
}

// segmentBytes returns how many bytes a connection may send at a time, about 2 ms of traffic. Larger segments would
// share slow links unfairly, and smaller segments would need too many timers.
func (h *Host) segmentBytes(to *Host) int {
	const minBytes, maxBytes = 4 << 10, 128 << 10
	if h == to {
		return maxBytes
	}
	rate := min(h.networkLink.Up, to.networkLink.Down, cmp.Or(h.network.paths[[2]*Host{h, to}].Rate, math.MaxInt64))
	return int(min(max(rate/500, minBytes), maxBytes))
}

// transmit queues a transfer of the given size on both hosts' links and returns the time at which it will finish.
func (h *Host) transmit(to *Host, bytes int) time.Time {
	now := time.Now()
	if h == to {
		return now
	}

	queue := func(busyUntil time.Time, rate int64) time.Time {
		return later(now, busyUntil).Add(time.Duration(bytes) * time.Second / time.Duration(rate))
	}
	h.sent += int64(bytes)
	to.received += int64(bytes)
	h.upBusyUntil = queue(h.upBusyUntil, h.networkLink.Up)
	to.downBusyUntil = queue(to.downBusyUntil, to.networkLink.Down)

	n := h.network
	pair := [2]*Host{h, to}
	if rate := n.paths[pair].Rate; rate > 0 {
		n.pathBusyUntil[pair] = queue(n.pathBusyUntil[pair], rate)
	}
	return later(n.pathBusyUntil[pair], later(h.upBusyUntil, to.downBusyUntil))
}

// Received returns the number of bytes sent to the host over its link, including unread bytes.
func (h *Host) Received() int64 {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return h.received
}

// Sent returns the number of bytes that the host has sent over its link.
func (h *Host) Sent() int64 {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return h.sent
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// earlier returns the earlier of two times, where the zero time means never.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

// hasPassed reports whether a deadline is set and has been reached.
func hasPassed(deadline time.Time) bool { return !deadline.IsZero() && !time.Now().Before(deadline) }

// A signal wakes goroutines waiting for a change. The zero value is ready to use. Callers must hold Network.mu.
type signal struct{ waiting chan struct{} }

func (s *signal) next() <-chan struct{} {
	if s.waiting == nil {
		s.waiting = make(chan struct{})
	}
	return s.waiting
}

func (s *signal) fire() {
	if s.waiting != nil {
		close(s.waiting)
		s.waiting = nil
	}
}
