package trust

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func TestMembersIdentifyEachOtherByCertificate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		second := newMember(t, first, Config{Node: "two — Zürich/4", ExpectedNode: func(string) (string, bool) { return "one", true }})
		c := mustConnect(t, second, first)
		if c.dialedID != "one" || c.acceptedID != "two — Zürich/4" || c.protocol != "h2" {
			t.Errorf("Client() = %q, Server() = %q with %q; want one, two — Zürich/4, h2", c.dialedID, c.acceptedID, c.protocol)
		}
		for _, end := range []net.Conn{c.dialed, c.accepted} {
			holder, ok := end.(peerid.Holder)
			if !ok || holder.PeerID() == "" {
				t.Errorf("a connection does not have the id of the other node")
			}
			state := end.(*connection).ConnectionState()
			if state.Version != tls.VersionTLS13 || state.DidResume {
				t.Errorf("TLS version %x, resumed: %v; want 1.3, not resumed", state.Version, state.DidResume)
			}
		}
		if err := c.exchange(t); err != nil {
			t.Error(err)
		}
		if n, _ := metric(t, first, "p2pd_trust_connections", ""); n != 1 {
			t.Errorf("p2pd_trust_connections = %v; want 1", n)
		}
		read := make(chan error, 1)
		go func() {
			_, err := c.accepted.Read(make([]byte, 1))
			read <- err
		}()
		if err := c.dialed.Close(); err != nil {
			t.Error(err)
		}
		if err := <-read; err != io.EOF {
			t.Errorf("Read() after the other side has closed = %v; want EOF", err)
		}
		_ = c.accepted.Close()
		_ = c.accepted.Close() // may be called twice
		if a, b := first.transport.connections.size(), second.transport.connections.size(); a != 0 || b != 0 {
			t.Errorf("%d and %d connections after closing; want none", a, b)
		}
	})
}

func TestARevocationClosesConnectionsAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		stolen, other := newMember(t, first, Config{Node: "stolen"}), newMember(t, first, Config{Node: "two"})
		to, from, stays := mustConnect(t, first, stolen), mustConnect(t, stolen, first), mustConnect(t, other, first)
		reading := make(chan error, 1)
		go func() {
			_, err := to.dialed.Read(make([]byte, 1))
			reading <- err
		}()
		synctest.Wait()
		began := time.Now()
		revoke(t, first, "stolen")
		if err := <-reading; err == nil {
			t.Error("Read() from a revoked node goes on")
		}
		for _, c := range []ends{to, from} {
			if err := c.exchange(t); err == nil {
				t.Error("a connection with a revoked node is still open")
			}
		}
		if took := time.Since(began); took != 0 {
			t.Errorf("closing the connections took %s; want no time", took)
		}
		if err := stays.exchange(t); err != nil {
			t.Errorf("the connection with another member was closed: %v", err)
		}
		if !first.IsRevoked("stolen") || first.IsRevoked("two") || first.transport.connections.size() != 1 {
			t.Errorf("IsRevoked(stolen) = %v, IsRevoked(two) = %v, %d connections; want true, false, 1",
				first.IsRevoked("stolen"), first.IsRevoked("two"), first.transport.connections.size())
		}
		if c := connect(t, stolen, first, ""); c.acceptedError == nil {
			t.Error("Server() accepts a revoked node")
		}
		if c := connect(t, first, stolen, ""); c.dialError == nil {
			t.Error("Client() accepts a revoked node")
		}
		if refusals(first, handshake.Revoked) != 2 {
			t.Errorf("%d refusals; want 2", refusals(first, handshake.Revoked))
		}
	})
}

func TestARevocationDuringAHandshakeClosesTheConnection(t *testing.T) {
	for name, change := range map[string]func(t *testing.T, first *Trust){
		"of the node": func(t *testing.T, first *Trust) { revoke(t, first, "stolen") },
		"of its CA": func(t *testing.T, first *Trust) {
			next, err := pki.NewCA(farmName)
			if err != nil {
				t.Fatal(err)
			}
			s := first.State()
			setCAs(t, first, &s, next.Certificate())
			if _, err := first.update(s, nil); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				first := newFounder(t, Config{Node: "one"})
				stolen := newMember(t, first, Config{Node: "stolen"})
				// The revocation comes between the check of the certificate and register.
				c := mustConnect(t, stolen, first)
				accepted := c.accepted.(*connection)
				first.transport.connections.remove(accepted)
				change(t, first)
				if _, err := first.transport.register(accepted.Conn, accepted.raw, "stolen", accepted.usage); err == nil || c.exchange(t) == nil {
					t.Errorf("register() = %v; want an error and the connection closed", err)
				}
				if n := first.transport.connections.size(); n != 0 {
					t.Errorf("%d connections; want none", n)
				}
			})
		})
	}
}

func TestConnectionsCloseWhenTheCertificateExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		first := newFounder(t, Config{Node: "one", Lifetime: 90 * day})
		done := make(chan error, 1)
		go func() { done <- first.credentials.closeExpired(ctx) }()
		second := newMember(t, first, Config{Node: "two"})
		c := mustConnect(t, second, first)
		time.Sleep(time.Until(second.Certificate().NotAfter))
		if err := c.exchange(t); err != nil {
			t.Errorf("a connection was closed before the certificate has expired: %v", err)
		}
		time.Sleep(time.Minute)
		if err := c.exchange(t); err == nil {
			t.Error("a connection is still open a minute after the certificate has expired")
		}
		stop()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Errorf("closeExpired() = %v; want %v", err, context.Canceled)
		}
	})
}

func TestARenewalClosesNoConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one", Lifetime: 365 * day})
		second := newMember(t, first, Config{Node: "two"})
		old := second.Certificate()
		c := mustConnect(t, second, first)
		time.Sleep(20 * day)
		renew(t, first, second)
		if second.Certificate().NotAfter.Equal(old.NotAfter) {
			t.Fatal("the certificate is still the old one")
		}
		if err := c.exchange(t); err != nil {
			t.Errorf("a renewal has closed a connection: %v", err)
		}
		later := mustConnect(t, second, first)
		if shown := later.accepted.(*connection).chain[0]; !shown.Equal(second.Certificate()) {
			t.Errorf("after the renewal the node shows a certificate until %s; want %s", shown.NotAfter, second.Certificate().NotAfter)
		}
		// The first connection outlives its own certificate, because the node has shown a newer one.
		time.Sleep(time.Until(old.NotAfter.Add(time.Hour)))
		first.transport.connections.closeExpired(time.Now())
		for _, c := range []ends{c, later} {
			if err := c.exchange(t); err != nil {
				t.Errorf("a connection with a renewed member was closed: %v", err)
			}
		}
		time.Sleep(time.Until(second.Certificate().NotAfter.Add(time.Second)))
		if closed := first.transport.connections.closeExpired(time.Now()); closed != 2 {
			t.Errorf("%d connections closed after the last certificate has expired; want 2", closed)
		}
	})
}

func TestACertificateOfAnotherKeyProlongsNoConnection(t *testing.T) {
	table := newConnections()
	add := func(key byte, expires int64) *connection {
		c := &connection{id: "peer", keyHash: [32]byte{key}, table: table, chain: []*x509.Certificate{{NotAfter: time.Unix(expires, 0)}}}
		table.add(c)
		return c
	}
	a := add(1, 100)
	add(2, 200)
	if expired := table.expired(time.Unix(150, 0)); len(expired) != 1 || expired[0] != a {
		t.Errorf("expired() = %v; want the connection of the older key alone", expired)
	}
}

func TestHandshakesEndWithTheirContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		near, far := net.Pipe()
		defer near.Close()
		began := time.Now()
		if _, _, _, err := first.Server(ctx, far); !errors.Is(err, context.DeadlineExceeded) || time.Since(began) != time.Second {
			t.Errorf("Server() = %v after %s; want %v after 1s", err, time.Since(began), context.DeadlineExceeded)
		}
		if allRefusals(first) != 0 {
			t.Error("a handshake that this node has given up counts as refused")
		}
		near, far = net.Pipe()
		defer near.Close()
		if err := far.SetDeadline(time.Now().Add(time.Second)); err != nil {
			t.Fatal(err)
		}
		if _, _, _, err := first.Server(t.Context(), far); err == nil || refusals(first, handshake.TimedOut) != 1 {
			t.Errorf("Server() past the connection's deadline = %v, %d refusals; want an error, 1", err, refusals(first, handshake.TimedOut))
		}
		near, far = net.Pipe()
		defer near.Close()
		began = time.Now()
		if _, _, err := first.Client(t.Context(), far, "", "h2"); !errors.Is(err, handshake.ErrTimeout) || time.Since(began) != 5*time.Second {
			t.Errorf("Client() with a silent server = %v after %s; want %v after 5s", err, time.Since(began), handshake.ErrTimeout)
		}
	})
}

func TestClocksMayDifferByADay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		second := newMember(t, first, Config{Node: "two"})
		v := first.verifier(first.state.Load(), x509.ExtKeyUsageServerAuth, 0)
		chain := mustConnect(t, second, first).accepted.(*connection).chain
		for behind, valid := range map[time.Duration]bool{0: true, 23 * time.Hour: true, 25 * time.Hour: false} {
			if _, err := v.node(chain, time.Now().Add(-behind)); (err == nil) != valid {
				t.Errorf("node() of a new certificate with a clock %s behind = %v; want valid: %v", behind, err, valid)
			}
		}
	})
}

// A recorder keeps what is written to a connection.
type recorder struct {
	net.Conn

	written bytes.Buffer
}

func (c *recorder) Write(b []byte) (int, error) {
	c.written.Write(b)
	return c.Conn.Write(b)
}

func TestTLSRecordsHaveFullSizeFromTheStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		second := newMember(t, first, Config{Node: "two"})
		near, far := net.Pipe()
		recorders := []*recorder{{Conn: near}, {Conn: far}}
		accepted := make(chan net.Conn, 1)
		go func() {
			c, _, _, _ := first.Server(t.Context(), recorders[1])
			accepted <- c
		}()
		dialed, _, err := second.Client(t.Context(), recorders[0], "", "pullonce-raft/1")
		if err != nil {
			t.Fatal(err)
		}
		both := []net.Conn{dialed, <-accepted}
		for i, c := range both {
			recorders[i].written.Reset()
			done := make(chan struct{})
			go func() {
				defer close(done)
				_, _ = io.ReadFull(both[1-i], make([]byte, 64<<10))
			}()
			if _, err := c.Write(make([]byte, 64<<10)); err != nil {
				t.Fatal(err)
			}
			<-done
			if n := binary.BigEndian.Uint16(recorders[i].written.Bytes()[3:]); n < 16<<10 {
				t.Errorf("the first record of end %d has %d bytes; want 16 KiB and its frame", i, n)
			}
		}
		for _, c := range both {
			c.(*connection).abort()
		}
	})
}

// connFrom is a connection from a given address.
type connFrom struct {
	net.Conn

	address string
}

func (c connFrom) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(c.address))
}

func TestHalfOpenConnectionsAreBoundedAndKeepNoMemberOut(t *testing.T) {
	for _, c := range []struct {
		name   string
		from   func(i int) string
		atOnce int
	}{
		{"from many addresses", func(i int) string { return fmt.Sprintf("10.0.%d.%d:9", i/250, i%250) }, 64},
		{"from one address", func(int) string { return "10.0.0.1:9" }, 16},
		{"from one IPv6 network", func(i int) string { return fmt.Sprintf("[2001:db8:0:1::%x]:9", i+1) }, 16},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				first := newFounder(t, Config{Node: "one", MaxHandshakes: 64, MaxHandshakesPerIP: 16})
				second := newMember(t, first, Config{Node: "two"})
				const many = 2000
				began := time.Now()
				var ended sync.WaitGroup
				for i := range many {
					near, far := net.Pipe()
					t.Cleanup(func() { _ = near.Close() })
					ended.Go(func() { _, _, _, _ = first.Server(t.Context(), connFrom{far, c.from(i)}) })
				}
				synctest.Wait()
				if n := first.memberSlots.Len(); n != c.atOnce {
					t.Errorf("%d handshakes at once; want %d", n, c.atOnce)
				}
				for _, address := range []string{"10.9.9.9:1", c.from(0)} {
					near, far := net.Pipe()
					served := make(chan error, 1)
					go func() {
						_, _, _, err := first.Server(t.Context(), connFrom{far, address})
						served <- err
					}()
					conn, _, err := second.Client(t.Context(), near, "", "h2")
					if err == nil {
						conn.(*connection).abort()
					}
					if serverErr := <-served; err != nil || serverErr != nil {
						t.Errorf("a member from %s: Client() = %v, Server() = %v; want a connection", address, err, serverErr)
					}
				}
				if took := time.Since(began); took != 0 {
					t.Errorf("members waited %s; want not at all", took)
				}
				ended.Wait()
				slow := refusals(first, handshake.TimedOut)
				if n := refusals(first, handshake.NoRoom) + slow; n != many || slow > int64(c.atOnce) {
					t.Errorf("%d refusals, of them %d after a timeout; want %d, at most %d", n, slow, many, c.atOnce)
				}
				if n := first.memberSlots.Len(); n != 0 {
					t.Errorf("%d handshakes in progress at the end; want none", n)
				}
			})
		})
	}
}

func TestJoiningNodesTakeNoSlotsFromMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one", MaxHandshakes: 2})
		var ended sync.WaitGroup
		for range 10 {
			near, far := net.Pipe()
			t.Cleanup(func() { _ = near.Close() })
			ended.Go(func() { _, _, _ = first.joinServer.receive(t.Context(), far) })
		}
		synctest.Wait()
		if joining, members := first.joinSlots.Len(), first.memberSlots.Len(); joining != 2 || members != 0 {
			t.Errorf("%d joining nodes and %d members have slots; want 2, 0", joining, members)
		}
		ended.Wait()
	})
}

func TestHalfOpenTCPConnectionsKeepNoMemberOut(t *testing.T) {
	first := newFounder(t, Config{Node: "one", MaxHandshakes: 64, MaxHandshakesPerIP: 32, HandshakeTimeout: time.Minute})
	second := newMember(t, first, Config{Node: "two", HandshakeTimeout: time.Minute})
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	const many = 500
	var serving sync.WaitGroup
	arrived := make(chan struct{}, many+1)
	serving.Go(func() {
		for {
			raw, err := listener.Accept()
			if err != nil {
				return
			}
			serving.Go(func() {
				arrived <- struct{}{}
				_, _, _, _ = first.Server(t.Context(), addressedConn{raw, "10.0.0.2"}) // port checks from this host do not count
			})
		}
	})
	dial := func() net.Conn {
		raw, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		return raw
	}
	var silent []net.Conn
	for range many {
		silent = append(silent, dial())
		<-arrived
	}
	conn, id, err := second.Client(t.Context(), dial(), "", "h2")
	if err != nil || id != "one" {
		t.Errorf("Client() beside %d half-open connections = %q, %v; want one", many, id, err)
	} else {
		_ = conn.Close()
	}
	if n := first.memberSlots.Len(); n > 32 {
		t.Errorf("%d handshakes at once; want at most 32", n)
	}
	for _, raw := range silent {
		_ = raw.Close()
	}
	_ = listener.Close()
	serving.Wait()
	if n := allRefusals(first); n != many {
		t.Errorf("%d refusals; want %d", n, many)
	}
	first.transport.connections.closeWhere(func(*connection) bool { return true })
}

func TestAnExpiredCertificateCanOnlyBeRenewed(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		first := farm.start(1, "a", "b")[0]
		farm.node("b").stop()
		time.Sleep(60 * day)
		second := farm.open("b")
		// Client does not even try; a node whose clock is wrong does.
		near, far := net.Pipe()
		go func() {
			_ = handshakeAsStranger(t.Context(), near, func(c *tls.Config) { c.Certificates = []tls.Certificate{second.own.Load().pair} })
			_ = near.Close()
		}()
		if _, _, _, err := first.Server(t.Context(), far); err == nil || refusals(first.Trust, handshake.Expired) != 1 {
			t.Errorf("Server() with an expired certificate = %v; want a refusal", err)
		}
		if err := second.Renew(t.Context(), []string{"a"}); err != nil {
			t.Errorf("Renew() of an expired certificate = %v", err)
		}
		mustConnect(t, second.Trust, first.Trust).close()
	})
}

func TestARevokedNodeCannotRenew(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c")
		if _, err := all[0].Revoke(t.Context(), "c"); err != nil {
			t.Fatal(err)
		}
		for _, address := range []string{"a", "b"} {
			if err := all[2].renewAt(t.Context(), address); !errors.Is(err, ErrRevoked) {
				t.Errorf("renewAt(%s) of a revoked node = %v; want %v", address, err, ErrRevoked)
			}
		}
	})
}

func TestTheJoinServerRefusesOtherProtocols(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		near, far := net.Pipe()
		go func() {
			_ = handshakeAsStranger(t.Context(), near, func(*tls.Config) {})
			_ = near.Close()
		}()
		ctx, slot, err := first.acquire(t.Context(), first.joinSlots, far)
		if err != nil {
			t.Fatal(err)
		}
		defer slot.Release()
		if _, err := first.acceptJoin(ctx, far, slot); err == nil || refusals(first, handshake.WrongProtocol) != 1 {
			t.Errorf("acceptJoin() for h2 = %v; want a refusal", err)
		}
	})
}
