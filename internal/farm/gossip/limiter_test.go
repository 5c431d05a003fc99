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

// crowd is a gate that strangers and members come to, from addresses of their choice.
type crowd struct {
	t    *testing.T
	g    *Gossip
	gate *port
	in   chan net.Conn
	read atomic.Int64 // bytes that have reached the library
}

// wire is a transport of which connections come alone.
type wire struct {
	memberlist.Transport
	in chan net.Conn
}

func (w wire) PacketCh() <-chan *memberlist.Packet { return nil }
func (w wire) StreamCh() <-chan net.Conn           { return w.in }
func (w wire) Shutdown() error                     { return nil }

// remote is a connection that comes from an address.
type remote struct {
	net.Conn
	from net.Addr
}

func (r remote) RemoteAddr() net.Addr { return r.from }

func newCrowd(t *testing.T) *crowd {
	cfg := testConfig()
	cfg.Key = make([]byte, 32)
	g, err := New(cfg, discard())
	if err != nil {
		t.Fatal(err)
	}
	c := &crowd{t: t, g: g, in: make(chan net.Conn)}
	close(g.started)
	c.gate = newPort(g, wire{in: c.in})
	t.Cleanup(func() { _ = c.gate.Shutdown() })
	go func() {
		for {
			select {
			case conn := <-c.gate.StreamCh():
				go func() { _, _ = io.Copy(c, conn) }()
			case <-t.Context().Done():
				return
			}
		}
	}()
	return c
}

func (c *crowd) Write(b []byte) (int, error) {
	c.read.Add(int64(len(b)))
	return len(b), nil
}

// message returns the start of an encrypted message, with size bytes in all.
func message(size int) []byte {
	b := make([]byte, size)
	b[0], b[versionOffset] = encryptedMessage, encryptionVersion
	return b
}

// dial comes from an address and says something.
func (c *crowd) dial(from string, says []byte) net.Conn {
	c.t.Helper()
	here, there := net.Pipe()
	c.t.Cleanup(func() { _ = here.Close() })
	c.in <- remote{there, net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(from), 9))}
	synctest.Wait()
	if len(says) > 0 {
		_, _ = here.Write(says)
		synctest.Wait()
	}
	return here
}

// admits dials as a member does, and fails when the library does not get the connection at once.
func (c *crowd) admits(from string, meanwhile func()) {
	c.t.Helper()
	conn := c.dial(from, nil)
	defer func() { _ = conn.Close() }()
	meanwhile()
	before := c.read.Load()
	_, err := conn.Write(message(1000))
	synctest.Wait()
	if got := c.read.Load() - before; err != nil || got != 1000 {
		c.t.Fatalf("%d bytes of a member from %s have arrived, %v; want 1000", got, from, err)
	}
}

// open tells whether the gate has kept a connection.
func open(t *testing.T, conn net.Conn) bool {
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

func TestUnknownHostsFromManyAddressesDoNotLockOutMembers(t *testing.T) {
	for name, says := range map[string][]byte{
		"silence":  nil,
		"a little": {encryptedMessage, 0, 0, 1, 0, encryptionVersion},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, n := newCrowd(t), 0
				strangers := func(count int) func() {
					return func() {
						for range count {
							n++
							c.dial(fmt.Sprintf("192.0.2.%d", n%200), says)
						}
					}
				}
				strangers(2 * maxConns)()
				for i := range 50 {
					c.admits(fmt.Sprintf("10.0.0.%d", i), strangers(100)) // who come before the member has spoken
					time.Sleep(50 * time.Millisecond)
					strangers(100)()
				}
			})
		})
	}
}

func TestUnknownHostsThatSendMuchTakeLimitedMemoryAndDoNotLockOutMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, much := newCrowd(t), message(4<<20)
		var conns []net.Conn
		c.admits("10.0.0.1", func() {
			for i := range 20 {
				conns = append(conns, c.dial(fmt.Sprintf("192.0.2.%d", i), much))
			}
		})
		held := 0
		for _, conn := range conns {
			if open(t, conn) {
				held += len(much)
			}
		}
		if held > maxReceivedBytes {
			t.Errorf("open connections hold %d bytes; want at most %d", held, maxReceivedBytes)
		}
	})
}

func TestSilentConnectionsAreEvictedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t)
		first := c.dial("10.0.0.1", []byte{encryptedMessage})
		second := c.dial("10.0.0.1", nil)
		for range maxConnsPerNetwork - 2 {
			c.dial("10.0.0.1", nil)
		}
		time.Sleep(time.Second)
		c.dial("10.0.0.1", nil)
		if !open(t, first) || open(t, second) {
			t.Errorf("the one that spoke is open: %v, the oldest silent one: %v; want the second closed",
				open(t, first), open(t, second))
		}
	})
}

func TestALongExchangeSurvivesConnectionsThatSendOneByte(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t)
		member := c.dial("10.0.0.1", message(50_000))
		for i := range 2 * maxConns {
			c.dial(fmt.Sprintf("192.0.2.%d", i%100), []byte{encryptedMessage})
			time.Sleep(time.Millisecond)
		}
		if !open(t, member) {
			t.Error("the member's connection is closed")
		}
	})
}

func TestAnIPv6NetworkCountsAsOneAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t)
		other := c.dial("2001:db8:0:1::1", nil)
		for i := range 2 * maxConns {
			c.dial(fmt.Sprintf("2001:db8::%x", i+1), nil)
		}
		if want := int64(2*maxConns - maxConnsPerNetwork); c.g.Rejected() != want {
			t.Errorf("of %d from one network %d are refused; want %d", 2*maxConns, c.g.Rejected(), want)
		}
		if !open(t, other) {
			t.Error("one network takes the places of another")
		}
		c.admits("2001:db8::ffff", func() {})
	})
}

func TestAClosedLimiterHasNoSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t)
		conn := c.dial("10.0.0.1", nil)
		if err := c.gate.Shutdown(); err != nil || open(t, conn) {
			t.Errorf("Shutdown = %v, and a connection that waits is open: %v; want it closed", err, open(t, conn))
		}
		if taken := c.gate.incoming.limiter.Len(); taken != 0 {
			t.Errorf("%d slots are taken; want none", taken)
		}
	})
}

func TestOnlyAPortCheckFromAnotherHostIsARejection(t *testing.T) {
	for from, want := range map[string]int64{"127.0.0.1": 0, "10.0.0.2": 1} {
		synctest.Test(t, func(t *testing.T) {
			c := newCrowd(t)
			_ = c.dial(from, nil).Close()
			synctest.Wait()
			if got := c.g.Rejected(); got != want {
				t.Errorf("Rejected() = %d after a port check from %s; want %d", got, from, want)
			}
		})
	}
}
