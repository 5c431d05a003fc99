package simnet

import (
	"bytes"
	"context"
	"net"
	"os"
	"slices"
	"time"
)

// maxQueuedPackets is the capacity of a UDP socket's receive queue. Further packets are dropped.
const maxQueuedPackets = 1024

type packetConn struct {
	process  *Process
	at       endpoint
	queue    []packet // in the order of arrival
	deadline time.Time
	closed   bool
	changed  signal
}

type packet struct {
	data    []byte
	from    net.Addr
	arrival time.Time
}

// DropUDP sets whether the host's firewall drops all incoming UDP packets.
func (h *Host) DropUDP(drop bool) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.dropsUDP = drop
}

// ListenPacket implements hostnet.Network.
func (p *Process) ListenPacket(_ context.Context, network, address string) (net.PacketConn, error) {
	p.host.network.mu.Lock()
	defer p.host.network.mu.Unlock()
	at, err := bind(p, p.host.packetConns, network, address)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Err: err}
	}

	c := &packetConn{process: p, at: at}
	p.host.packetConns[at] = c
	p.sockets[c] = true
	return c, nil
}

func (c *packetConn) WriteTo(b []byte, address net.Addr) (int, error) {
	host := c.process.host
	host.network.mu.Lock()
	defer host.network.mu.Unlock()
	if c.closed {
		return 0, net.ErrClosed
	}

	targets, err := c.process.endpoints("udp", address.String())
	if err != nil {
		return 0, err
	}
	to := targets[0]
	remote := host.destination(to.Addr())
	if !host.network.isOpen(host, remote) || remote.dropsUDP {
		return len(b), nil
	}

	if receiver := lookup(remote.packetConns, to); receiver != nil {
		source, _ := c.process.Route(to.Addr())
		from := &net.UDPAddr{IP: source.AsSlice(), Port: int(c.at.Port())}
		receiver.enqueue(packet{bytes.Clone(b), from, host.transmit(remote, len(b)).Add(host.delay(remote))})
	}
	return len(b), nil
}

func (c *packetConn) enqueue(p packet) {
	if len(c.queue) >= maxQueuedPackets {
		return
	}
	c.queue = append(c.queue, p)
	slices.SortStableFunc(c.queue, func(a, b packet) int { return a.arrival.Compare(b.arrival) })
	c.changed.fire()
}

func (c *packetConn) ReadFrom(b []byte) (int, net.Addr, error) {
	n := c.process.host.network
	n.mu.Lock()
	defer n.mu.Unlock()

	for {
		if c.closed {
			return 0, nil, net.ErrClosed
		}
		if hasPassed(c.deadline) {
			return 0, nil, os.ErrDeadlineExceeded
		}

		var next packet
		if len(c.queue) > 0 {
			next = c.queue[0]
		}
		if hasPassed(next.arrival) {
			c.queue = c.queue[1:]
			return copy(b, next.data), next.from, nil
		}
		n.wait(c.changed.next(), nil, earlier(next.arrival, c.deadline))
	}
}

func (c *packetConn) Close() error {
	c.process.host.network.mu.Lock()
	defer c.process.host.network.mu.Unlock()
	if c.closed {
		return net.ErrClosed
	}
	c.abort()
	return nil
}

func (c *packetConn) abort() {
	delete(c.process.host.packetConns, c.at)
	delete(c.process.sockets, c)
	c.closed = true
	c.changed.fire()
}

func (c *packetConn) LocalAddr() net.Addr { return net.UDPAddrFromAddrPort(c.at.AddrPort) }

func (c *packetConn) SetDeadline(t time.Time) error { return c.SetReadDeadline(t) }

func (c *packetConn) SetReadDeadline(t time.Time) error {
	c.process.host.network.mu.Lock()
	defer c.process.host.network.mu.Unlock()
	c.deadline = t
	c.changed.fire()
	return nil
}

// SetWriteDeadline does nothing, because a write never blocks.
func (c *packetConn) SetWriteDeadline(time.Time) error { return nil }
