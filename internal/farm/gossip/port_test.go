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

// dialFrom opens a connection from one of the loopback's addresses. It is nil when it was refused while it was opened.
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

// isClosed waits until the other side closes a connection. It returns false when that does not happen within patience.
func isClosed(t *testing.T, conn net.Conn) bool {
	t.Helper()
	if conn == nil {
		return true
	}
	if err := conn.SetReadDeadline(time.Now().Add(patience)); err != nil {
		t.Fatal(err)
	}
	n, err := conn.Read(make([]byte, 100))
	if n > 0 {
		t.Errorf("a node without the key was answered with %d bytes; want none", n)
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

func TestTheTLSHandlerGetsTheWholeConnection(t *testing.T) {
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
	for range 40 { // more than may wait at one time from one address
		conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
		c := tls.Client(conn, &tls.Config{InsecureSkipVerify: true})
		if _, err := c.Write([]byte("hello")); err != nil {
			t.Fatal(err)
		}
		answer := make([]byte, 5)
		if _, err := io.ReadFull(c, answer); err != nil || string(answer) != "hello" {
			t.Fatalf("the listener answered %q, %v; want hello", answer, err)
		}
		_ = conn.Close()
	}
	for range 40 {
		<-served
	}
	if got := a.Rejected(); got != 0 {
		t.Errorf("Rejected() = %d; want 0", got)
	}
}

func TestATLSConnectionWithoutAHandlerIsClosed(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	if _, err := conn.Write([]byte{0x16, 3, 1}); err != nil {
		t.Fatal(err)
	}
	if !isClosed(t, conn) || a.Rejected() != 1 {
		t.Errorf("a TLS connection was kept open, or not counted: Rejected() = %d; want 1", a.Rejected())
	}
}

func TestConnectionsThatAreNoEncryptedGossipAreClosedWithoutAnAnswer(t *testing.T) {
	cfg := encryptedConfig("a")
	cfg.Timings.StreamTimeout = time.Hour
	a, _ := runReal(t, cfg, slog.New(slog.DiscardHandler))
	for what, begin := range map[string][]byte{
		"plain gossip":      {6, 1, 2, 3},
		"HTTP":              []byte("GET / HTTP/1.0\r\n\r\n"),
		"an unknown format": {10, 0, 0, 0, 100, 2},
	} {
		before := a.Rejected()
		conn := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
		if _, err := conn.Write(begin); err != nil {
			t.Fatal(err)
		}
		if !isClosed(t, conn) {
			t.Errorf("%s: the connection was kept open", what)
		}
		waitFor(t, what+" is counted", func() bool { return a.Rejected() == before+1 })
	}
}

// memberlist answers a wrong key with an encrypted error. With another version byte, that message makes the library
// panic.
func TestAnOutsiderCannotCrashANodeWithARecordedMessage(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	first := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	if _, err := first.Write(append(binary.BigEndian.AppendUint32([]byte{10}, 100),
		bytes.Repeat([]byte{1}, 100)...)); err != nil {
		t.Fatal(err)
	}
	recorded, _ := io.ReadAll(first)
	if len(recorded) < 6 || a.Rejected() != 1 {
		t.Fatalf("a wrong key got %d bytes and %d rejections; want an encrypted message, and 1",
			len(recorded), a.Rejected())
	}
	recorded[5] = 0
	second := dialFrom(t, "127.0.0.1", a.Self().GossipAddr)
	if _, err := second.Write(recorded); err != nil {
		t.Fatal(err)
	}
	if !isClosed(t, second) || a.Rejected() != 2 {
		t.Errorf("the message was accepted: Rejected() = %d; want 2", a.Rejected())
	}
}

func TestSilentConnectionsAreLimited(t *testing.T) {
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	address := a.Self().GossipAddr
	var one []net.Conn
	began := time.Now()
	for range 40 {
		one = append(one, dialFrom(t, "127.0.0.2", address))
	}
	waitFor(t, "eight of forty from one address are refused", func() bool { return a.Rejected() >= 8 })
	if got := a.Rejected(); got != 8 && time.Since(began) < 900*time.Millisecond {
		t.Errorf("Rejected() = %d; want 8, the others may speak yet", got)
	}
	closed := 0
	for _, conn := range one {
		if isClosed(t, conn) {
			closed++
		}
	}
	if took := time.Since(began); closed != 40 || took < 900*time.Millisecond {
		t.Errorf("%d of 40 were closed after %v; want all, those that had a place after a second", closed, took)
	}
	before := a.Rejected()
	for i := range 300 {
		dialFrom(t, fmt.Sprintf("127.0.1.%d", i/20), address)
	}
	waitFor(t, "all but 256 are refused", func() bool { return a.Rejected() >= before+44 })
	waitFor(t, "all are", func() bool { return a.Rejected() == before+300 })
}

// halfOpen is how many connections this process can hold open beside its own.
func halfOpen(t *testing.T, want int) int {
	t.Helper()
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	return min(want, int(limit.Cur)-1000)
}

func TestHalfOpenConnectionsDoNotDisturbTheFarm(t *testing.T) {
	n := halfOpen(t, testsize.Pick(2000, 10_000))
	a, _ := runReal(t, encryptedConfig("a"), slog.New(slog.DiscardHandler))
	b, _ := runReal(t, encryptedConfig("b", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	c, _ := runReal(t, encryptedConfig("c", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	know := func() bool { return aliveCount(a) == 3 && aliveCount(b) == 3 && aliveCount(c) == 3 }
	waitFor(t, "three know each other", know)
	began := time.Now()
	for i := range n {
		conn := dialFrom(t, fmt.Sprintf("127.0.2.%d", i%250), a.Self().GossipAddr)
		if conn != nil && i%3 == 0 { // some say a little
			_, _ = conn.Write([]byte{10, 0, 0})
		}
		if i%500 == 0 {
			hash := uint64(i + 1)
			if err := b.UpdateSelf(func(m *member.Member) { m.Revocations = hash }); err != nil {
				t.Fatal(err)
			}
			waitFor(t, "news get through", func() bool {
				here, _ := a.Member("b")
				there, _ := c.Member("b")
				return here.Revocations == hash && there.Revocations == hash
			})
		}
		if !know() {
			t.Fatalf("a member was lost after %d half-open connections", i)
		}
	}
	t.Logf("%d half-open connections in %v", n, time.Since(began))
	waitFor(t, "the silent ones are refused in the end", func() bool { return a.Rejected() >= int64(n*2/3) })
	_, _ = runReal(t, encryptedConfig("d", a.Self().GossipAddr), slog.New(slog.DiscardHandler))
	waitFor(t, "another one joins", func() bool { return aliveCount(c) == 4 })
}
