package registryapi_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// caller is a connection between two addresses.
type caller struct {
	net.Conn
	from, to net.Addr
}

func (c caller) RemoteAddr() net.Addr { return c.from }
func (c caller) LocalAddr() net.Addr  { return c.to }

// call asks a question over a connection between two addresses, and keeps the connection.
func call(t *testing.T, p *registrytest.Pipes, from, to string) net.Conn {
	t.Helper()
	address := func(ip string) net.Addr {
		return net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(ip), 5000))
	}
	here, there := net.Pipe()
	p.Conns <- caller{there, address(from), address(to)}
	_, err := io.WriteString(here, "GET /v2/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(here), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("GET from %s = %d, %v; want 200", from, resp.StatusCode, err)
	}
	synctest.Wait() // until the connection is idle
	return here
}

// amongAddresses runs a handler that calls come to, with a bound of connections.
func amongAddresses(t *testing.T, limit int, test func(t *testing.T, call func(from, to string) net.Conn)) {
	synctest.Test(t, func(t *testing.T) {
		cfg, p := registrytest.Config(), registrytest.NewPipes()
		cfg.MaxConnections = limit
		server := registryapi.NewServer(cfg, registrytest.NewHandler(t, cfg, registrytest.NewMemory(), nil),
			registrytest.DiscardLogger())
		done := make(chan error)
		go func() { done <- server.Serve(p) }()
		var all []net.Conn
		defer func() {
			for _, conn := range all {
				_ = conn.Close()
			}
			_ = server.Close()
			<-done
		}()
		test(t, func(from, to string) net.Conn {
			t.Helper()
			conn := call(t, p, from, to)
			all = append(all, conn)
			return conn
		})
	})
}

// isClosed reports whether the server has closed a connection.
func isClosed(conn net.Conn) bool {
	synctest.Wait()
	return errors.Is(conn.SetDeadline(time.Time{}), io.ErrClosedPipe)
}

// P4.
func TestRemoteConnectionsDoNotCountAgainstLoopback(t *testing.T) {
	amongAddresses(t, 20, func(t *testing.T, call func(from, to string) net.Conn) {
		var own, remote []net.Conn
		for i := range 30 {
			to := [...]string{"127.0.0.1", "::1"}[i%2]
			own = append(own, call(to, to))
		}
		for i := range 30 {
			remote = append(remote, call(fmt.Sprintf("192.0.2.%d", i), "10.0.0.1"))
		}
		for i := range 30 {
			if ownClosed, remoteClosed := isClosed(own[i]), isClosed(remote[i]); ownClosed != (i < 10) ||
				remoteClosed != (i < 10) {
				t.Errorf("connection %d is closed: own %v, remote %v; want the oldest 10 of each",
					i, ownClosed, remoteClosed)
			}
		}
	})
}

func TestOneAddressCannotTakeAllConnections(t *testing.T) {
	for name, address := range map[string]func(i int) string{
		"IPv4":            func(int) string { return "192.0.2.1" },
		"network of IPv6": func(i int) string { return fmt.Sprintf("2001:db8::%x", i+1) },
	} {
		t.Run(name, func(t *testing.T) {
			amongAddresses(t, 4096, func(t *testing.T, call func(from, to string) net.Conn) {
				other := call("2001:db8:0:1::1", "10.0.0.1")
				var flood []net.Conn
				for i := range 300 {
					flood = append(flood, call(address(i), "10.0.0.1"))
				}
				for i, conn := range flood {
					if isClosed(conn) != (i < 300-256) {
						t.Fatalf("connection %d of one address is closed: %v; want the newest 256 open",
							i, isClosed(conn))
					}
				}
				if isClosed(other) {
					t.Error("the connection of another address is closed")
				}
			})
		})
	}
}
