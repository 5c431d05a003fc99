package gossip

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
)

// A portFixture is a gossip port that tests can connect to from arbitrary source addresses.
type portFixture struct {
	t    *testing.T
	g    *Gossip
	port *port
	in   chan net.Conn
	read atomic.Int64 // number of bytes that the port has forwarded to memberlist
}

// streamTransport is a fake transport that delivers incoming connections but no packets.
type streamTransport struct {
	memberlist.Transport
	in chan net.Conn
}

func (s streamTransport) PacketCh() <-chan *memberlist.Packet { return nil }
func (s streamTransport) StreamCh() <-chan net.Conn           { return s.in }
func (s streamTransport) Shutdown() error                     { return nil }

// remoteConn is a connection with a fake remote address.
type remoteConn struct {
	net.Conn
	from net.Addr
}

func (r remoteConn) RemoteAddr() net.Addr { return r.from }

func newPortFixture(t *testing.T) *portFixture {
	cfg := testConfig()
	cfg.Key = make([]byte, 32)
	g, err := New(cfg, discard())
	if err != nil {
		t.Fatal(err)
	}

	c := &portFixture{t: t, g: g, in: make(chan net.Conn)}
	close(g.started)
	c.port = newPort(g, streamTransport{in: c.in})
	t.Cleanup(func() { _ = c.port.Shutdown() })

	go func() {
		for {
			select {
			case conn := <-c.port.StreamCh():
				go func() { _, _ = io.Copy(c, conn) }()
			case <-t.Context().Done():
				return
			}
		}
	}()
	return c
}

func (c *portFixture) Write(b []byte) (int, error) {
	c.read.Add(int64(len(b)))
	return len(b), nil
}

// message returns size bytes that begin with the header of an encrypted gossip message.
func message(size int) []byte {
	b := make([]byte, size)
	b[0], b[versionOffset] = encryptedMessage, encryptionVersion
	return b
}

// dial connects to the port from the given IP address and sends the payload, if any.
func (c *portFixture) dial(from string, payload []byte) net.Conn {
	c.t.Helper()
	client, server := net.Pipe()
	c.t.Cleanup(func() { _ = client.Close() })
	c.in <- remoteConn{server, net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(from), 9))}
	synctest.Wait()

	if len(payload) > 0 {
		_, _ = client.Write(payload)
		synctest.Wait()
	}
	return client
}

// mustAdmit connects to the port, calls beforeWrite, and sends a gossip message. It fails the test unless the port
// forwards the whole message immediately.
func (c *portFixture) mustAdmit(from string, beforeWrite func()) {
	c.t.Helper()
	conn := c.dial(from, nil)
	defer func() { _ = conn.Close() }()
	beforeWrite()

	before := c.read.Load()
	_, err := conn.Write(message(1000))
	synctest.Wait()
	if got := c.read.Load() - before; err != nil || got != 1000 {
		c.t.Fatalf("port forwarded %d bytes from member %s (write error: %v); want 1000", got, from, err)
	}
}

// isOpen reports whether the port has kept conn open.
func isOpen(t *testing.T, conn net.Conn) bool {
	t.Helper()
	err := conn.SetReadDeadline(time.Now())
	if err == nil {
		_, err = conn.Read(make([]byte, 1))
	}
	if !errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrClosedPipe) {
		t.Fatal(err)
	}
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func TestLimiterAdmitsMembersDuringFlood(t *testing.T) {
	for name, payload := range map[string][]byte{
		"no data":     nil,
		"header only": {encryptedMessage, 0, 0, 1, 0, encryptionVersion},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newPortFixture(t)
				n := 0
				flood := func(count int) func() {
					return func() {
						for range count {
							n++
							c.dial(fmt.Sprintf("192.0.2.%d", n%200), payload)
						}
					}
				}

				flood(2 * maxConns)()
				for i := range 50 {
					// The attackers connect after the member does, but before it sends its first byte.
					c.mustAdmit(fmt.Sprintf("10.0.0.%d", i), flood(100))
					time.Sleep(50 * time.Millisecond)
					flood(100)()
				}
			})
		})
	}
}

// Large messages from unknown hosts must neither exhaust memory nor lock out members.
func TestLimiterCapsBufferedBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPortFixture(t)
		large := message(4 << 20)

		var conns []net.Conn
		c.mustAdmit("10.0.0.1", func() {
			for i := range 20 {
				conns = append(conns, c.dial(fmt.Sprintf("192.0.2.%d", i), large))
			}
		})

		held := 0
		for _, conn := range conns {
			if isOpen(t, conn) {
				held += len(large)
			}
		}
		if held > maxReceivedBytes {
			t.Errorf("open connections hold %d bytes; want at most %d", held, maxReceivedBytes)
		}
	})
}

func TestLimiterEvictsIdleConnectionsFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPortFixture(t)
		first := c.dial("10.0.0.1", []byte{encryptedMessage})
		second := c.dial("10.0.0.1", nil)
		for range maxConnsPerNetwork - 2 {
			c.dial("10.0.0.1", nil)
		}
		time.Sleep(time.Second)

		c.dial("10.0.0.1", nil)
		if !isOpen(t, first) || isOpen(t, second) {
			t.Errorf("active connection open = %v, oldest idle connection open = %v; want true, false",
				isOpen(t, first), isOpen(t, second))
		}
	})
}

func TestLimiterKeepsLargeTransferDuringFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPortFixture(t)
		member := c.dial("10.0.0.1", message(50_000))

		for i := range 2 * maxConns {
			c.dial(fmt.Sprintf("192.0.2.%d", i%100), []byte{encryptedMessage})
			time.Sleep(time.Millisecond)
		}

		if !isOpen(t, member) {
			t.Error("a flood of one-byte connections evicted the member's connection; want it to stay open")
		}
	})
}

func TestLimiterGroupsIPv6AddressesByPrefix(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPortFixture(t)
		other := c.dial("2001:db8:0:1::1", nil)
		for i := range 2 * maxConns {
			c.dial(fmt.Sprintf("2001:db8::%x", i+1), nil)
		}

		if want := int64(2*maxConns - maxConnsPerNetwork); c.g.Rejected() != want {
			t.Errorf("of %d connections from one /64 network, %d were rejected; want %d",
				2*maxConns, c.g.Rejected(), want)
		}
		if !isOpen(t, other) {
			t.Error("a flood from one /64 network evicted a connection from another; want it to stay open")
		}

		c.mustAdmit("2001:db8::ffff", func() {})
	})
}

func TestLimiterReleasesSlotsOnShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPortFixture(t)
		conn := c.dial("10.0.0.1", nil)

		if err := c.port.Shutdown(); err != nil || isOpen(t, conn) {
			t.Errorf("Shutdown() = %v, pending connection open = %v; want nil, false", err, isOpen(t, conn))
		}
		if taken := c.port.incoming.limiter.Len(); taken != 0 {
			t.Errorf("%d connection slots are in use after Shutdown; want 0", taken)
		}
	})
}

// A connection that closes without sending data counts as rejected only if it comes from another host.
func TestPortIgnoresLocalHealthChecks(t *testing.T) {
	for from, want := range map[string]int64{"127.0.0.1": 0, "10.0.0.2": 1} {
		synctest.Test(t, func(t *testing.T) {
			c := newPortFixture(t)
			_ = c.dial(from, nil).Close()
			synctest.Wait()
			if got := c.g.Rejected(); got != want {
				t.Errorf("counted %d rejections after a TCP health check from %s; want %d", got, from, want)
			}
		})
	}
}
