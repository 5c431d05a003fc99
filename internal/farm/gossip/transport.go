package gossip

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

const (
	maxPacketBytes = 64 << 10
	// packetBufferBytes is the size of the UDP receive buffer. It absorbs the traffic burst when many nodes start
	// together.
	packetBufferBytes = 2 << 20
	// socketErrorBackoff is the delay before retrying a failed accept or read, for example while the process is out of
	// file descriptors.
	socketErrorBackoff = 100 * time.Millisecond
)

// netTransport is a memberlist.Transport over UDP and TCP. Unlike memberlist's default transport, it can use a
// hostnet.Network. It can also abort outgoing connections, so that unresponsive members do not delay shutdown.
type netTransport struct {
	tcp     net.Listener
	udp     net.PacketConn
	dial    func(address string, timeout time.Duration) (net.Conn, error)
	packets chan *memberlist.Packet
	streams chan net.Conn
	readers sync.WaitGroup
}

// newNetTransport opens the gossip port for TCP and UDP. Cancelling ctx aborts all outgoing connections. The caller
// must receive from PacketCh and StreamCh until Shutdown returns.
func newNetTransport(
	ctx context.Context, host hostnet.Network, listen netip.AddrPort, log *slog.Logger,
) (*netTransport, error) {
	tcp, udp, err := listenBoth(ctx, host, listen)
	if err != nil {
		return nil, fmt.Errorf("listen for gossip on %s: %w", listen, err)
	}

	t := &netTransport{tcp: tcp, udp: udp, packets: make(chan *memberlist.Packet), streams: make(chan net.Conn)}
	t.dial = func(address string, timeout time.Duration) (net.Conn, error) {
		connecting, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		conn, err := host.Dial(connecting, "tcp", address, nil)
		if err != nil {
			return nil, err
		}

		stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
		return outgoingConn{conn, func() { stop() }}, nil
	}

	buffer := make([]byte, maxPacketBytes)
	t.readers.Go(func() { repeatUntilClosed(log, func() error { return t.receive(buffer) }) })
	t.readers.Go(func() { repeatUntilClosed(log, t.accept) })
	return t, nil
}

// listenBoth opens the same port for TCP and UDP.
func listenBoth(
	ctx context.Context, host hostnet.Network, address netip.AddrPort,
) (net.Listener, net.PacketConn, error) {
	tcp, err := host.Listen(ctx, "tcp", address.String(), nil)
	if err != nil {
		return nil, nil, err
	}

	udp, err := host.ListenPacket(ctx, "udp", tcp.Addr().String())
	if err != nil {
		return nil, nil, errors.Join(err, tcp.Close())
	}

	if socket, ok := udp.(*net.UDPConn); ok {
		_ = socket.SetReadBuffer(packetBufferBytes) // best effort; gossip tolerates packet loss from a smaller buffer
	}
	return tcp, udp, nil
}

// repeatUntilClosed calls read in a loop until it returns net.ErrClosed, pausing briefly after other errors.
func repeatUntilClosed(log *slog.Logger, read func() error) {
	for {
		err := read()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			log.Debug("cannot read from the gossip port", slog.Any("error", err))
			time.Sleep(socketErrorBackoff)
		}
	}
}

func (t *netTransport) receive(buffer []byte) error {
	n, from, err := t.udp.ReadFrom(buffer)
	if err == nil && n > 0 {
		t.packets <- &memberlist.Packet{Buf: bytes.Clone(buffer[:n]), From: from, Timestamp: time.Now()}
	}
	return err
}

func (t *netTransport) accept() error {
	conn, err := t.tcp.Accept()
	if err == nil {
		t.streams <- conn
	}
	return err
}

// FinalAdvertiseAddr implements memberlist.Transport. Port 0 stands for the port that the transport listens on.
func (t *netTransport) FinalAdvertiseAddr(ip string, port int) (net.IP, int, error) {
	address, err := netip.ParseAddr(ip)
	if port == 0 {
		port = t.tcp.Addr().(*net.TCPAddr).Port
	}
	return address.Unmap().AsSlice(), port, err
}

// WriteTo implements memberlist.Transport.
func (t *netTransport) WriteTo(packet []byte, address string) (time.Time, error) {
	to, err := netip.ParseAddrPort(address)
	if err == nil {
		_, err = t.udp.WriteTo(packet, net.UDPAddrFromAddrPort(to))
	}
	return time.Now(), err
}

// DialTimeout implements memberlist.Transport.
func (t *netTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	return t.dial(address, timeout)
}

// PacketCh implements memberlist.Transport.
func (t *netTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh implements memberlist.Transport.
func (t *netTransport) StreamCh() <-chan net.Conn { return t.streams }

// Shutdown implements memberlist.Transport.
func (t *netTransport) Shutdown() error {
	_ = t.tcp.Close()
	_ = t.udp.Close()
	t.readers.Wait()
	return nil
}

type outgoingConn struct {
	net.Conn
	onClose func()
}

func (c outgoingConn) Close() error {
	c.onClose()
	return c.Conn.Close()
}
