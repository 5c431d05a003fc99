package gossip_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/test/testsize"
)

func encryptedConfig(id string, seeds ...string) gossip.Config {
	cfg := realConfig(id, seeds...)
	return cfg
}

// dialFrom opens a TCP connection from the given loopback address. It returns nil if the server resets the connection
// during the dial.
func dialFrom(t *testing.T, from, to string) net.Conn {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}, Timeout: 10 * time.Second}
	conn, err := dialer.Dial("tcp", to)
	if errors.Is(err, syscall.ECONNRESET) {
		return nil
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// isClosed reports whether the server closes conn within waitTimeout. It fails the test if the server sends any data.
func isClosed(t *testing.T, conn net.Conn) bool {
	t.Helper()
	if conn == nil {
		return true
	}

	if err := conn.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	n, err := conn.Read(make([]byte, 100))
	if n > 0 {
		t.Errorf("unauthenticated client received %d bytes; want 0", n)
	}
	return err != nil && !errors.Is(err, os.ErrDeadlineExceeded)
}

func selfSigned(t *testing.T) tls.Certificate {
	t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}
}

func TestPortPassesTLSConnectionsToHandler(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())

	certificate := selfSigned(t)
	served := make(chan error, 100)
	cfg := encryptedConfig("a")
	cfg.TLSHandler = func(conn net.Conn) {
		go func() {
			c := tls.Server(conn, &tls.Config{Certificates: []tls.Certificate{certificate}})
			_, err := io.Copy(c, io.LimitReader(c, 5))
			served <- errors.Join(err, c.Close(), conn.Close())
		}()
	}
	a, stop := runReal(t, cfg, slog.New(slog.DiscardHandler))
	defer stop()

	for range 40 { // This exceeds the per-address limit on pending connections.
		conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
		c := tls.Client(conn, &tls.Config{InsecureSkipVerify: true})
		if _, err := c.Write([]byte("hello")); err != nil {
			t.Fatal(err)
		}

		reply := make([]byte, 5)
		if _, err := io.ReadFull(c, reply); err != nil || string(reply) != "hello" {
			t.Fatalf("TLS handler replied %q, %v; want \"hello\"", reply, err)
		}
		_ = conn.Close()
	}

	for range 40 {
		<-served
	}
	if got := a.Rejected(); got != 0 {
		t.Errorf("gossip port rejected %d TLS connections; want 0", got)
	}
}

func TestPortRejectsTLSWithoutHandler(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	if _, err := conn.Write([]byte{0x16, 3, 1}); err != nil {
		t.Fatal(err)
	}

	if !isClosed(t, conn) || a.Rejected() != 1 {
		t.Errorf("counted %d rejections after a TLS connection; want 1 and the connection closed", a.Rejected())
	}
}

// The node closes a connection without responding if the data is not encrypted gossip.
func TestPortRejectsUnknownProtocols(t *testing.T) {
	cfg := encryptedConfig("a")
	cfg.Timings.StreamTimeout = time.Hour
	a, _ := runReal(t, cfg, slog.New(slog.DiscardHandler))

	for name, payload := range map[string][]byte{
		"unencrypted gossip":         {6, 1, 2, 3},
		"HTTP":                       []byte("GET / HTTP/1.0\r\n\r\n"),
		"unknown encryption version": {10, 0, 0, 0, 100, 2},
	} {
		before := a.Rejected()
		conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
		if _, err := conn.Write(payload); err != nil {
			t.Fatal(err)
		}

		if !isClosed(t, conn) {
			t.Errorf("%s: connection is still open; want it closed", name)
		}
		waitFor(t, name+" is counted as rejected", func() bool { return a.Rejected() == before+1 })
	}
}

// The gossip port must reject a replayed message whose encryption version was altered, because it would make memberlist
// panic. Anyone can obtain a message to replay: memberlist sends an encrypted error to clients with the wrong key.
func TestPortRejectsReplayWithAlteredVersion(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))

	first := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	_, err := first.Write(append(binary.BigEndian.AppendUint32([]byte{10}, 100), bytes.Repeat([]byte{1}, 100)...))
	if err != nil {
		t.Fatal(err)
	}
	recorded, _ := io.ReadAll(first)
	if len(recorded) < 6 || a.Rejected() != 1 {
		t.Fatalf("wrong key caused a %d-byte response and %d rejections; want at least 6 bytes and 1 rejection",
			len(recorded), a.Rejected())
	}

	recorded[5] = 0
	second := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	if _, err := second.Write(recorded); err != nil {
		t.Fatal(err)
	}
	if !isClosed(t, second) || a.Rejected() != 2 {
		t.Errorf("counted %d rejections after the replayed message; want 2 and the connection closed", a.Rejected())
	}
}

func TestPortLimitsIdleConnections(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	address := a.Self().GossipAddr

	var conns []net.Conn
	start := time.Now()
	for range 40 {
		conns = append(conns, dialFrom(t, "127.0.0.2", address))
	}

	closed := 0
	for _, conn := range conns {
		if isClosed(t, conn) {
			closed++
		}
	}
	if took := time.Since(start); closed != 40 || took < 900*time.Millisecond {
		t.Errorf("%d of 40 idle connections were closed after %v; want all 40 after at least 900ms", closed, took)
	}
	waitFor(t, "all 40 idle connections are counted as rejected", func() bool { return a.Rejected() == 40 })

	// With a long idle timeout, only the limits (32 per address, 256 in total) can cause rejections.
	cfg := encryptedConfig("b")
	cfg.Timings = gossip.Local()
	cfg.Timings.StreamTimeout = time.Hour
	for _, c := range []struct{ conns, perAddress, want int64 }{{40, 40, 8}, {300, 20, 44}} {
		b, _ := runReal(t, cfg, slog.New(slog.DiscardHandler))
		for i := range c.conns {
			dialFrom(t, fmt.Sprintf("127.0.1.%d", i/c.perAddress), b.Self().GossipAddr)
		}
		waitFor(t, "connections over the limit are rejected", func() bool { return b.Rejected() >= c.want })
		if got := b.Rejected(); got != c.want {
			t.Errorf("Rejected() after %d connections, %d per address = %d; want %d",
				c.conns, c.perAddress, got, c.want)
		}
	}
}

// capToFileLimit caps a connection count so that 1000 file descriptors remain available for other uses.
func capToFileLimit(t *testing.T, want int) int {
	t.Helper()
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	return min(want, int(limit.Cur)-1000)
}

func TestPortSurvivesHalfOpenConnectionFlood(t *testing.T) {
	n := capToFileLimit(t, testsize.Pick(2000, 10_000))
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	b, _ := runReal(t, encryptedConfig("b", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	c, _ := runReal(t, encryptedConfig("c", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	allAlive := func() bool { return aliveCount(a) == 3 && aliveCount(b) == 3 && aliveCount(c) == 3 }
	waitFor(t, "all 3 nodes discover each other", allAlive)

	start := time.Now()
	for i := range n {
		conn := dialFrom(t, fmt.Sprintf("127.0.2.%d", i%250), a.Self().GossipAddr)
		if conn != nil && i%3 == 0 { // Every third connection sends a partial header.
			_, _ = conn.Write([]byte{10, 0, 0})
		}

		if i%500 == 0 {
			hash := uint64(i + 1)
			if err := b.UpdateSelf(func(m *member.Member) { m.Revocations = hash }); err != nil {
				t.Fatal(err)
			}
			waitFor(t, "node b's update reaches the other nodes", func() bool {
				seenByA, _ := a.Member("b")
				seenByC, _ := c.Member("b")
				return seenByA.Revocations == hash && seenByC.Revocations == hash
			})
		}

		if !allAlive() {
			t.Fatalf("a member was marked as gone after %d half-open connections; want all 3 alive", i)
		}
	}
	t.Logf("opened %d half-open connections in %v", n, time.Since(start))
	waitFor(t, "the idle connections are rejected", func() bool { return a.Rejected() >= int64(n*2/3) })

	_, _ = runReal(t, encryptedConfig("d", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	waitFor(t, "a fourth node joins", func() bool { return aliveCount(c) == 4 })
}
