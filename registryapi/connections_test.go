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

// addrConn is a connection that reports fake remote and local addresses.
type addrConn struct {
	net.Conn
	from, to net.Addr
}

func (c addrConn) RemoteAddr() net.Addr { return c.from }
func (c addrConn) LocalAddr() net.Addr  { return c.to }

// dialIdle opens a connection between the given IP addresses, completes one request and returns the idle connection.
func dialIdle(t *testing.T, p *registrytest.Pipes, from, to string) net.Conn {
	t.Helper()
	address := func(ip string) net.Addr {
		return net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(ip), 5000))
	}
	clientConn, serverConn := net.Pipe()
	p.Conns <- addrConn{serverConn, address(from), address(to)}

	_, err := io.WriteString(clientConn, "GET /v2/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(clientConn), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("GET from %s = %d, %v; want 200", from, resp.StatusCode, err)
	}

	synctest.Wait() // wait until the server marks the connection as idle
	return clientConn
}

// withConnLimit runs test against a server whose MaxConnections is limit. The dial function opens an idle connection.
func withConnLimit(t *testing.T, limit int, test func(t *testing.T, dial func(from, to string) net.Conn)) {
	synctest.Test(t, func(t *testing.T) {
		cfg := registrytest.Config()
		p := registrytest.NewPipes()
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
			conn := dialIdle(t, p, from, to)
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

// Loopback and remote connections have separate limits, so remote clients cannot lock out the local engine (P4).
func TestConnectionLimitIsSeparateForLoopback(t *testing.T) {
	withConnLimit(t, 20, func(t *testing.T, dial func(from, to string) net.Conn) {
		var local, remote []net.Conn
		for i := range 30 {
			to := [...]string{"127.0.0.1", "::1"}[i%2]
			local = append(local, dial(to, to))
		}
		for i := range 30 {
			remote = append(remote, dial(fmt.Sprintf("192.0.2.%d", i), "10.0.0.1"))
		}

		for i := range 30 {
			localClosed, remoteClosed := isClosed(local[i]), isClosed(remote[i])
			if localClosed != (i < 10) || remoteClosed != (i < 10) {
				t.Errorf("loopback connection %d closed = %v, its remote counterpart closed = %v; want %v for both",
					i, localClosed, remoteClosed, i < 10)
			}
		}
	})
}

func TestConnectionLimitAppliesPerClientAddress(t *testing.T) {
	for name, address := range map[string]func(i int) string{
		"IPv4":        func(int) string { return "192.0.2.1" },
		"IPv6 subnet": func(i int) string { return fmt.Sprintf("2001:db8::%x", i+1) },
	} {
		t.Run(name, func(t *testing.T) {
			withConnLimit(t, 4096, func(t *testing.T, dial func(from, to string) net.Conn) {
				other := dial("2001:db8:0:1::1", "10.0.0.1")
				var flood []net.Conn
				for i := range 300 {
					flood = append(flood, dial(address(i), "10.0.0.1"))
				}

				for i, conn := range flood {
					if isClosed(conn) != (i < 300-256) {
						t.Fatalf("connection %d of 300 closed = %v; want only the newest 256 to stay open",
							i, isClosed(conn))
					}
				}
				if isClosed(other) {
					t.Error("connection from an unrelated address was closed; want it to stay open")
				}
			})
		})
	}
}
