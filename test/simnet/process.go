package simnet

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// connectTimeout matches Linux's timeout for an unanswered connection attempt.
const connectTimeout = 127 * time.Second

// errKilled is returned when a killed Process tries to open a socket.
var errKilled = errors.New("the process was killed")

// A Process is a group of sockets on a host that can be killed together. It implements hostnet.Network.
type Process struct {
	host    *Host
	sockets map[socket]bool
	killed  bool
}

// A socket is anything that a Process has to close when it is killed.
type socket interface{ abort() }

// NewProcess creates a process on the host.
func (h *Host) NewProcess() *Process {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	p := &Process{host: h, sockets: map[socket]bool{}}
	h.processes = append(h.processes, p)
	return p
}

// Kill closes the process's sockets, resets its connections and prevents it from opening new sockets. If the host is
// disconnected, peers do not see the resets until it reconnects.
func (p *Process) Kill() {
	p.host.network.mu.Lock()
	defer p.host.network.mu.Unlock()
	p.kill()
}

func (p *Process) kill() {
	p.killed = true
	for s := range p.sockets {
		s.abort()
	}
	p.host.network.wakePathWaiters()
}

// An endpoint is the address of a socket: either a path, or an IP address and a port.
type endpoint struct {
	path string
	netip.AddrPort
}

func (e endpoint) streamAddr() net.Addr {
	if e.path != "" {
		return &net.UnixAddr{Net: "unix", Name: e.path}
	}
	return net.TCPAddrFromAddrPort(e.AddrPort)
}

// lookup returns the socket bound to e, falling back to a socket bound to the wildcard address. It returns nil if there
// is none.
func lookup[S any](sockets map[endpoint]*S, e endpoint) *S {
	if e.path != "" {
		return sockets[e]
	}

	for _, ip := range []netip.Addr{e.Addr(), netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		if ip.Is4() && e.Addr() == netip.IPv6Loopback() {
			continue
		}
		if s := sockets[endpoint{AddrPort: netip.AddrPortFrom(ip, e.Port())}]; s != nil {
			return s
		}
	}
	return nil
}

// bind returns the local endpoint for address, or an error if the endpoint is in use. Port 0 selects an ephemeral port.
func bind[S any](p *Process, sockets map[endpoint]*S, network, address string) (endpoint, error) {
	candidates, err := p.endpoints(network, address)
	if err != nil {
		return endpoint{}, err
	}

	e := candidates[0]
	if e.path == "" && p.host.destination(e.Addr()) != p.host {
		return e, os.NewSyscallError("bind", syscall.EADDRNOTAVAIL)
	}
	if e.path == "" && e.Port() == 0 {
		e = p.host.ephemeral(e.Addr())
	}

	if lookup(sockets, e) != nil {
		return e, os.NewSyscallError("bind", syscall.EADDRINUSE)
	}
	return e, nil
}

// endpoints parses and resolves an address. It returns at least one endpoint, or an error.
func (p *Process) endpoints(network, address string) ([]endpoint, error) {
	if p.killed {
		return nil, errKilled
	}
	if network == "unix" {
		return []endpoint{{path: address}}, nil
	}

	name, portText, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil {
		return nil, err
	}

	ips, err := p.resolve(name)
	var all []endpoint
	for _, ip := range ips {
		all = append(all, endpoint{AddrPort: netip.AddrPortFrom(ip, uint16(port))})
	}
	return all, err
}

// ephemeral returns an endpoint with the given IP and the host's next ephemeral port.
func (h *Host) ephemeral(ip netip.Addr) endpoint {
	h.lastPort = max(h.lastPort+1, 32768)
	return endpoint{AddrPort: netip.AddrPortFrom(ip, h.lastPort)}
}

// destination returns the host that receives packets sent from h to ip, or nil if there is none.
func (h *Host) destination(ip netip.Addr) *Host {
	if !ip.IsValid() || ip.IsLoopback() || ip.IsUnspecified() {
		return h
	}
	return h.network.hosts[ip]
}

// Resolve implements hostnet.Network. It returns immediately, even on a disconnected host.
func (p *Process) Resolve(_ context.Context, name string) ([]netip.Addr, error) {
	p.host.network.mu.Lock()
	defer p.host.network.mu.Unlock()
	return p.resolve(name)
}

func (p *Process) resolve(name string) ([]netip.Addr, error) {
	switch name {
	case "":
		name = "0.0.0.0"
	case "localhost":
		name = "127.0.0.1"
	}

	if ip, err := netip.ParseAddr(name); err == nil {
		return []netip.Addr{ip.Unmap()}, nil
	}

	ips := p.host.network.names[strings.ToLower(name)]
	if len(ips) == 0 {
		return nil, &net.DNSError{Err: "no such host", Name: name, IsNotFound: true}
	}
	return slices.Clone(ips), nil
}

// Route implements hostnet.Network.
func (p *Process) Route(to netip.Addr) (netip.Addr, error) {
	if to.IsLoopback() {
		return to, nil
	}
	if to.Is4() != p.host.ip.Is4() {
		return netip.Addr{}, syscall.ENETUNREACH
	}
	return p.host.ip, nil
}

// Addresses implements hostnet.Network.
func (p *Process) Addresses() ([]netip.Addr, error) {
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback(), p.host.ip}, nil
}

// IsExternal implements hostnet.Network.
func (p *Process) IsExternal(ip netip.Addr) bool { return ip == p.host.ip }

// CheckOnHost implements hostnet.Network. Simulated hosts have no containers, so it accepts only the host's own
// addresses.
func (p *Process) CheckOnHost(client, _ netip.Addr) error {
	if !hostnet.HasAddress(p, client) {
		return errors.New("client is on a different host")
	}
	return nil
}

// Dial implements hostnet.Network. If a name resolves to several addresses, it tries them in order.
func (p *Process) Dial(ctx context.Context, network, address string, control hostnet.Control) (net.Conn, error) {
	p.host.network.mu.Lock()
	p.awaitLookup(ctx, address)
	targets, err := p.endpoints(network, address)
	p.host.network.mu.Unlock()

	for _, to := range targets {
		var c *conn
		if c, err = p.connect(ctx, network, to, control); err == nil {
			return c, nil
		}
	}

	failure := &net.OpError{Op: "dial", Net: network, Err: err}
	if len(targets) > 0 {
		failure.Addr = targets[0].streamAddr()
	}
	return nil, failure
}

// awaitLookup simulates the DNS delay set by SetLookupTime if address contains a known host name.
func (p *Process) awaitLookup(ctx context.Context, address string) {
	n := p.host.network
	if name, _, _ := net.SplitHostPort(address); n.lookupTime > 0 && n.names[name] != nil {
		n.wait(nil, ctx.Done(), time.Now().Add(n.lookupTime))
	}
}

// DialContext is like Dial, with the signature that http.Transport expects.
func (p *Process) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return p.Dial(ctx, network, address, nil)
}

// Transport returns an HTTP transport that dials from this process. Compression and keep-alives are disabled.
func (p *Process) Transport() *http.Transport {
	return &http.Transport{DialContext: p.DialContext, DisableCompression: true, DisableKeepAlives: true}
}

// connect opens a connection to one endpoint. It blocks until the remote host is reachable, and then for one round trip
// to simulate the handshake.
func (p *Process) connect(ctx context.Context, network string, to endpoint, control hostnet.Control) (*conn, error) {
	if control != nil {
		if err := control(network, to.streamAddr().String(), noDescriptor{}); err != nil {
			return nil, err
		}
	}

	n := p.host.network
	n.mu.Lock()
	defer n.mu.Unlock()

	remote := p.host.destination(to.Addr())
	deadline := time.Now().Add(connectTimeout)
	for !n.isOpen(p.host, remote) && ctx.Err() == nil {
		if p.killed {
			return nil, errKilled
		}
		if hasPassed(deadline) {
			return nil, os.NewSyscallError("connect", syscall.ETIMEDOUT)
		}
		n.wait(n.pathsChanged, ctx.Done(), deadline)
	}

	if ctx.Err() == nil {
		n.wait(nil, ctx.Done(), time.Now().Add(2*p.host.delay(remote)))
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if p.killed {
		return nil, errKilled
	}

	l := lookup(remote.listeners, to)
	if l == nil || n.paths[[2]*Host{p.host, remote}].Rejects {
		return nil, os.NewSyscallError("connect", syscall.ECONNREFUSED)
	}

	from := to
	if to.path == "" {
		source, _ := p.Route(to.Addr())
		from = p.host.ephemeral(source)
	}
	client, server := newConnection(p, from, l.process, to)
	l.backlog = append(l.backlog, server)
	l.changed.fire()
	return client, nil
}

// noDescriptor is a stub syscall.RawConn for hostnet.Control functions. It ignores socket options.
type noDescriptor struct{}

func (noDescriptor) Control(func(uintptr)) error    { return nil }
func (noDescriptor) Read(func(uintptr) bool) error  { return errors.ErrUnsupported }
func (noDescriptor) Write(func(uintptr) bool) error { return errors.ErrUnsupported }

type listener struct {
	process *Process
	at      endpoint
	backlog []*conn
	closed  bool
	changed signal
}

// Listen implements hostnet.Network. For a unix socket it creates an empty file, so that the caller can set its mode.
func (p *Process) Listen(_ context.Context, network, address string, _ hostnet.Control) (net.Listener, error) {
	p.host.network.mu.Lock()
	defer p.host.network.mu.Unlock()

	at, err := bind(p, p.host.listeners, network, address)
	if err == nil && at.path != "" {
		err = os.WriteFile(at.path, nil, 0o600)
	}
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Addr: at.streamAddr(), Err: err}
	}

	l := &listener{process: p, at: at}
	p.host.listeners[at] = l
	p.sockets[l] = true
	return l, nil
}

func (l *listener) Addr() net.Addr { return l.at.streamAddr() }

func (l *listener) Accept() (net.Conn, error) {
	n := l.process.host.network
	n.mu.Lock()
	defer n.mu.Unlock()

	for len(l.backlog) == 0 {
		if l.closed {
			return nil, &net.OpError{Op: "accept", Net: l.Addr().Network(), Addr: l.Addr(), Err: net.ErrClosed}
		}
		n.wait(l.changed.next(), nil, time.Time{})
	}

	c := l.backlog[0]
	l.backlog = l.backlog[1:]
	return c, nil
}

func (l *listener) Close() error {
	n := l.process.host.network
	n.mu.Lock()
	defer n.mu.Unlock()
	if l.closed {
		return net.ErrClosed
	}
	l.abort()
	return nil
}

func (l *listener) abort() {
	delete(l.process.host.listeners, l.at)
	delete(l.process.sockets, l)
	for _, c := range l.backlog {
		c.abort()
	}
	l.closed = true
	l.backlog = nil
	l.changed.fire()
}
