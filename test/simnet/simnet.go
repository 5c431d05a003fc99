// Package simnet is an in-memory IP network for tests, with TCP, UDP, unix sockets and DNS. It blocks only on channels
// and timers, so it runs in a testing/synctest bubble.
//
// Every host has one network link to a switch, with a rate and a delay. A link, or the path between two hosts, can be
// cut. TCP is modelled by what a program can observe: buffers and back pressure, refused connections, resets, and
// silence until keepalives give up. There is no congestion control, and no packet loss besides cuts.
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

// A NetworkLink connects a host to the switch. The connections of a host share its rate.
type NetworkLink struct {
	Up, Down int64         // bytes a second from and to the host; 0 means the rate of LAN
	Delay    time.Duration // one way; a packet takes the delays of both hosts
}

// LAN returns the link of a new host: 1 Gbit/s, and a round trip of 0.2 ms between two such hosts.
func LAN() NetworkLink {
	return NetworkLink{Up: 125_000_000, Down: 125_000_000, Delay: 50 * time.Microsecond}
}

// A Path is what lies between two hosts besides their links. The zero Path lets everything pass.
type Path struct {
	Rate    int64 // bytes a second in each direction; 0 means no limit
	Rejects bool  // a firewall refuses new connections
}

// loopbackDelay is not zero, because a client that polls its own host would otherwise stop the virtual clock.
const loopbackDelay = 10 * time.Microsecond

// A Network is a set of hosts on one switch.
type Network struct {
	// mu guards the state of the whole network, including hosts and sockets. Nobody waits while holding it.
	mu            sync.Mutex
	hosts         map[netip.Addr]*Host
	names         map[string][]netip.Addr
	cuts          map[[2]*Host]bool
	paths         map[[2]*Host]Path
	pathBusyUntil map[[2]*Host]time.Time
	lookupTime    time.Duration
	pathsChanged  chan struct{} // closed and replaced to wake those who wait for a cut to end
}

// New returns a network without hosts.
func New() *Network {
	return &Network{
		hosts:         map[netip.Addr]*Host{},
		names:         map[string][]netip.Addr{},
		cuts:          map[[2]*Host]bool{},
		paths:         map[[2]*Host]Path{},
		pathBusyUntil: map[[2]*Host]time.Time{},
		pathsChanged:  make(chan struct{}),
	}
}

// A Host is a machine with one address besides loopback. Its embedded Process is for the test's own clients and
// servers.
type Host struct {
	*Process
	network *Network
	ip      netip.Addr

	networkLink                NetworkLink
	disconnected               bool
	dropsUDP                   bool
	upBusyUntil, downBusyUntil time.Time
	received                   int64 // bytes
	listeners                  map[endpoint]*listener
	packetConns                map[endpoint]*packetConn
	lastPort                   uint16
	processes                  []*Process
}

// AddHost connects a new host with a LAN link. It panics if the address is taken.
func (n *Network) AddHost(ip netip.Addr) *Host {
	h := &Host{
		network: n, ip: ip, networkLink: LAN(),
		listeners: map[endpoint]*listener{}, packetConns: map[endpoint]*packetConn{},
	}
	h.Process = h.NewProcess()
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[ip] != nil {
		panic("simnet: two hosts have the address " + ip.String())
	}
	n.hosts[ip] = h
	return h
}

// SetName makes a DNS name resolve to these addresses. Without addresses, the name no longer exists.
func (n *Network) SetName(name string, ips ...netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.names[name] = slices.Clone(ips)
}

// Cut silently drops all traffic between a and b, in both directions, until Heal.
func (n *Network) Cut(a, b *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cuts[[2]*Host{a, b}], n.cuts[[2]*Host{b, a}] = true, true
}

// SetPath changes the path between a and b until Heal.
func (n *Network) SetPath(a, b *Host, p Path) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.paths[[2]*Host{a, b}], n.paths[[2]*Host{b, a}] = p, p
}

// SetLookupTime makes a dial wait so long for DNS, as when the first name server is silent.
func (n *Network) SetLookupTime(d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lookupTime = d
}

// Forget silently drops all traffic of the open connections between a and b, as a NAT gateway does that has lost its
// table. New connections work.
func (n *Network) Forget(a, b *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, p := range a.processes {
		for s := range p.sockets {
			if c, ok := s.(*conn); ok && c.peer.process.host == b {
				c.dropped, c.peer.dropped = true, true
			}
		}
	}
}

// Heal undoes every Cut and SetPath. Connections that have not timed out continue where they were.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	clear(n.paths)
	n.wakePathWaiters()
}

// Close kills all processes of all hosts, which ends the network's goroutines.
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

// isOpen reports whether packets pass between two hosts. A nil host does not exist.
func (n *Network) isOpen(from, to *Host) bool {
	if from == to {
		return true
	}
	return to != nil && !from.disconnected && !to.disconnected && !n.cuts[[2]*Host{from, to}]
}

// wait releases mu until one of the channels is ready or until a time. Nil channels and the zero time are never ready.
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

// SetNetworkLink changes the host's link, also for open connections.
func (h *Host) SetNetworkLink(l NetworkLink) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	l.Up, l.Down = cmp.Or(l.Up, LAN().Up), cmp.Or(l.Down, LAN().Down)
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

// IsConnected reports whether the host's traffic reaches others; see Disconnect.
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

// segmentBytes returns how many bytes one connection sends before the next one gets the link. That takes about 2 ms, so
// that slow links interleave their connections finely and fast links need few timers.
func (h *Host) segmentBytes(to *Host) int {
	const least, most = 4 << 10, 128 << 10
	if h == to {
		return most
	}
	rate := min(h.networkLink.Up, to.networkLink.Down, cmp.Or(h.network.paths[[2]*Host{h, to}].Rate, math.MaxInt64))
	return int(min(max(rate/500, least), most))
}

// transmit queues bytes on the links of both hosts, and returns when the last of them will have been sent.
func (h *Host) transmit(to *Host, bytes int) time.Time {
	now := time.Now()
	if h == to {
		return now
	}
	queue := func(busyUntil time.Time, rate int64) time.Time {
		return later(now, busyUntil).Add(time.Duration(bytes) * time.Second / time.Duration(rate))
	}
	to.received += int64(bytes)
	h.upBusyUntil = queue(h.upBusyUntil, h.networkLink.Up)
	to.downBusyUntil = queue(to.downBusyUntil, to.networkLink.Down)
	n, pair := h.network, [2]*Host{h, to}
	if rate := n.paths[pair].Rate; rate > 0 {
		n.pathBusyUntil[pair] = queue(n.pathBusyUntil[pair], rate)
	}
	return later(n.pathBusyUntil[pair], later(h.upBusyUntil, to.downBusyUntil))
}

// Received returns the number of bytes that have crossed the host's link towards it, whether or not it has read them.
func (h *Host) Received() int64 {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return h.received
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

// A signal wakes the goroutines that wait for a change. The zero value is ready for use, under Network.mu.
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
