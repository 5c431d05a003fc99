package peers

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/timing"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	"github.com/pullonce/pullonce/test/certs"
)

func newCA(t testing.TB) *certs.Authority {
	t.Helper()
	a, err := certs.New()
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func newIdentity(t testing.TB, a *certs.Authority, id string) *certs.Identity {
	t.Helper()
	m, err := a.Identity(id, ProtocolGRPC, ProtocolStream)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// serveTLS starts a node on l that accepts only peers with a certificate from the given CA.
func serveTLS(t testing.TB, a *certs.Authority, l net.Listener, log io.Writer, streams func(net.Conn)) *Network {
	t.Helper()
	return serve(t, newIdentity(t, a, "server"), l, log, Options{Streams: streams})
}

// tlsNetwork returns a client Network for the member id. It dials l, or uses TCP if l is nil.
func tlsNetwork(t testing.TB, a *certs.Authority, id string, l *bufconn.Listener) *Network {
	t.Helper()
	var dial func(context.Context, string) (net.Conn, error)
	if l != nil {
		dial = func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }
	}
	p := newClient(t, newIdentity(t, a, id), dial)
	t.Cleanup(p.Close)
	return p
}

func TestStreamSharesPortWithGRPC(t *testing.T) {
	a := newCA(t)
	accepted := make(chan net.Conn, 1)
	l := listenTCP(t)
	server := serveTLS(t, a, l, io.Discard, func(c net.Conn) { accepted <- c })
	client := tlsNetwork(t, a, "client", nil)

	dial := func() (net.Conn, error) { return client.DialStream(t.Context(), l.Addr().String()) }
	local, remote := openTestStream(t, dial, accepted)
	for want, c := range map[string]net.Conn{"server": local, "client": remote} {
		if h, ok := c.(peerid.Identifier); !ok || h.PeerID() != want {
			t.Errorf("stream has a missing or wrong peer ID; want %q", want)
		}
	}
	checkStream(t, local, remote)

	ping(t, client, l.Addr().String())
	if n := server.rejections.count.Load(); n != 0 {
		t.Errorf("rejected connections = %d; want 0", n)
	}
}

func TestStreamOutlivesHandshakeDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		accepted := make(chan net.Conn, 1)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, func(c net.Conn) { accepted <- c })
		client := tlsNetwork(t, a, "client", l)
		local, remote := openTestStream(t, func() (net.Conn, error) {
			return client.DialStream(t.Context(), "server")
		}, accepted)

		go func() {
			time.Sleep(10 * timing.IdleTimeout)
			_, _ = io.WriteString(local, "late")
		}()
		late := make([]byte, 4)
		if _, err := io.ReadFull(remote, late); err != nil {
			t.Errorf("ReadFull after the handshake deadline = %v; want nil", err)
		}
		_, _ = local.Close(), remote.Close()
	})
}

func TestStreamKeepsDeadlineSetOnAccept(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	readErr := make(chan error, 1)
	l := listenTCP(t)
	serveTLS(t, a, l, io.Discard, func(c net.Conn) {
		_ = c.SetDeadline(time.Now().Add(30 * time.Millisecond))
		go func() {
			defer func() { _ = c.Close() }()
			_, err := c.Read(make([]byte, 1))
			readErr <- err
		}()
	})

	client := tlsNetwork(t, a, "client", nil)
	for range 20 {
		c, err := client.DialStream(t.Context(), l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if err := <-readErr; !isTimeout(err) {
			t.Fatalf("Read on the accepted stream = %v; want a timeout", err)
		}
		_ = c.Close()
	}
}

func isTimeout(err error) bool {
	timeout, ok := errors.AsType[net.Error](err)
	return ok && timeout.Timeout()
}

// Every rejected connection is counted, but at most one is logged per minute.
func TestTLSRejectionsAreCountedAndLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, other := newCA(t), newCA(t)
		l := bufconn.Listen(64 << 10)
		var log bytes.Buffer
		server := serveTLS(t, a, l, &log, nil)

		preface := "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
		invalidInputs := []string{
			"GET / HTTP/1.1\r\nHost: x\r\n\r\n", strings.Repeat("\x00", 64), preface + strings.Repeat("\x00", 64),
			"\x16\x03\x01\x00\x05hello", "\x16\x03\x01\xff\xff" + strings.Repeat("x", 70_000),
			"\x17\x03\x03\x00\x10" + strings.Repeat("x", 16),
		}
		for _, sent := range invalidInputs {
			checkRejected(t, l, sent, 0)
		}

		n := int64(len(invalidInputs))
		for name, tt := range map[string]struct {
			identity *certs.Identity
			protocol string
		}{
			"certificate from another farm": {newIdentity(t, other, "server"), ProtocolGRPC},
			"protocol without a handler":    {newIdentity(t, a, "client"), ProtocolStream},
		} {
			raw, err := l.Dial()
			if err != nil {
				t.Fatal(err)
			}

			if c, _, err := tt.identity.Client(t.Context(), raw, "", tt.protocol); err == nil {
				_, err = c.Read(make([]byte, 1))
				if err == nil {
					t.Errorf("%s: connection was accepted; want it rejected", name)
				}
			}
			_ = raw.Close()
			n++
		}

		synctest.Wait()
		if got := server.rejections.count.Load(); got != n {
			t.Errorf("rejected connections = %d; want %d", got, n)
		}
		if got := strings.Count(log.String(), "\n"); got != 1 {
			t.Errorf("logged %d lines within a minute; want 1:\n%s", got, &log)
		}

		for _, sent := range []string{"", "\x16\x03\x01\x01\x00half"} {
			checkRejected(t, l, sent, timing.IdleTimeout)
			n++
		}

		time.Sleep(time.Minute)
		synctest.Wait()
		log.Reset()
		checkRejected(t, l, invalidInputs[0], 0)
		n++
		synctest.Wait()
		if got := strings.Count(log.String(), "\n"); got != 1 {
			t.Errorf("logged %d lines for a rejection a minute later; want 1:\n%s", got, &log)
		}

		c, err := l.Dial() // a TCP health check does not count as a rejection
		if err != nil {
			t.Fatal(err)
		}
		_ = c.Close()

		p := tlsNetwork(t, a, "client", l)
		ping(t, p, "server")
		if got := server.rejections.count.Load(); got != n {
			t.Errorf("rejected connections after a health check and a valid ping = %d; want %d", got, n)
		}
		p.Close()
	})
}

// checkRejected sends invalid data and checks that the server closes the connection within the given time.
func checkRejected(t *testing.T, l *bufconn.Listener, sent string, within time.Duration) {
	t.Helper()
	c, err := l.Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()

	began := time.Now()
	_, _ = io.WriteString(c, sent) // the server may close before it has read everything
	_, _ = io.Copy(io.Discard, c)
	if took := time.Since(began); took > within {
		t.Errorf("after sending %.20q, the connection stayed open for %v; want at most %v", sent, took, within)
	}
}

func TestTLSStalledHandshakesDoNotBlockMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(16 << 10)
		serveTLS(t, a, l, io.Discard, nil)

		for range 1000 {
			c, err := l.Dial()
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = c.Close() }()
			_, _ = io.WriteString(c, "\x16\x03\x01\x01\x00half")
		}

		began := time.Now()
		ping(t, tlsNetwork(t, a, "client", l), "server")
		if took := time.Since(began); took >= timing.IdleTimeout {
			t.Errorf("Ping with 1000 stalled handshakes took %v; want less than %v", took, timing.IdleTimeout)
		}
	})
}

func TestTLSCertificateRejectionMarksPeerDown(t *testing.T) {
	for name, skipVerify := range map[string]bool{"rejected by client": false, "rejected by server": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, other := newCA(t), newCA(t)
				l := bufconn.Listen(64 << 10)
				serveTLS(t, a, l, io.Discard, nil)

				var log bytes.Buffer
				client := tlsNetwork(t, other, "client", l)
				client.log = slog.New(slog.NewTextHandler(&log, nil))
				if skipVerify {
					client.dialer.secure = insecureIdentity{newIdentity(t, other, "client")}
				}

				began := time.Now()
				if client.Reachable(t.Context(), member.Member{ID: "server", PeerAddr: "server"}) {
					t.Error("Reachable(node in another farm) = true; want false")
				}
				if took := time.Since(began); took > 0 || client.StatusOf("server") != Down {
					t.Errorf("peer status = %v after %v; want Down immediately", client.StatusOf("server"), took)
				}
				if got := strings.Count(log.String(), "WARN"); got != 1 || client.tlsFailures.count.Load() < 1 {
					t.Errorf("logged %d warnings and counted %d TLS failures; want 1 and at least 1:\n%s",
						got, client.tlsFailures.count.Load(), &log)
				}
				client.Close()
			})
		})
	}
}

// An insecureIdentity dials peers without verifying their certificates.
type insecureIdentity struct{ *certs.Identity }

func (i insecureIdentity) Client(ctx context.Context, raw net.Conn, _, protocol string) (net.Conn, peerid.Peer, error) {
	cfg := i.Config()
	cfg.NextProtos = []string{protocol}
	cfg.VerifyConnection = nil
	c := tls.Client(raw, cfg)
	return c, peerid.Peer{ID: "whoever", Server: true}, c.HandshakeContext(ctx)
}

func TestProbeReachesHealthyMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, nil)
		client := tlsNetwork(t, a, "client", l)

		if !client.Reachable(t.Context(), member.Member{ID: "server", PeerAddr: "server"}) {
			t.Error("Reachable(healthy member) = false; want true")
		}
		if c := client.conns["server"]; c.activity.lastByte.Load() == 0 {
			t.Error("connection has no recorded activity after a successful probe; want the time of the last read")
		}
		client.Close()
	})
}

func TestServerRejectsOversizedOrInvalidInput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, nil)
		p := tlsNetwork(t, a, "client", l)
		c, err := p.Conn("server")
		if err != nil {
			t.Fatal(err)
		}

		err = c.Invoke(t.Context(), peerspb.Peers_Ping_FullMethodName,
			&peerspb.PingReply{Node: strings.Repeat("x", MaxMessage+1)}, &peerspb.PingReply{})
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("Invoke with an oversized message = %v; want ResourceExhausted", err)
		}

		for name, frame := range map[string][]byte{
			"oversized frame":        {0xff, 0xff, 0xff, byte(http2.FrameData), 0, 0, 0, 0, 1},
			"DATA frame on stream 0": append([]byte{0, 0, 4, byte(http2.FrameData), 0, 0, 0, 0, 0}, 1, 2, 3, 4),
			"malformed PING frame":   []byte("\x00\x00\x05\x06\x00\x00\x00\x00\x00hello"),
		} {
			raw, err := l.Dial()
			if err != nil {
				t.Fatal(err)
			}
			secured, _, err := newIdentity(t, a, "client").Client(t.Context(), raw, "", ProtocolGRPC)
			if err != nil {
				t.Fatal(err)
			}

			_ = secured.SetDeadline(time.Now().Add(time.Second))
			_, _ = secured.Write(append([]byte(http2.ClientPreface+"\x00\x00\x00\x04\x00\x00\x00\x00\x00"), frame...))
			if _, err := io.Copy(io.Discard, secured); isTimeout(err) {
				t.Errorf("%s: read = %v; want the server to close the connection", name, err)
			}
			_ = raw.Close()
		}

		ping(t, p, "server")
	})
}

func TestIdleConnMemoryUsage(t *testing.T) {
	const connections = 200
	a := newCA(t)
	l := listenTCP(t)
	serveTLS(t, a, l, io.Discard, nil)
	shared := newIdentity(t, a, "client")

	before := memoryInUse()
	for range connections {
		p := newClient(t, shared, nil)
		t.Cleanup(p.Close)
		ping(t, p, l.Addr().String())
	}

	perConn := (memoryInUse() - before) / connections
	t.Logf("memory per idle connection (both endpoints): %d KiB", perConn>>10)
	if limit := uint64(160 << 10); perConn > limit {
		t.Errorf("memory per idle connection (both endpoints) = %d bytes; want at most %d", perConn, limit)
	}
}

func TestPingBackIdentifiesCallerByCertificate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		lookups := make(chan string, 1)
		serve(t, newIdentity(t, a, "server"), l, io.Discard,
			Options{Member: func(id string) (member.Member, bool) {
				lookups <- id
				return member.Member{}, false
			}})

		// The caller is configured with the ID "client", but its certificate identifies it as "liar".
		reached, err := tlsNetwork(t, a, "liar", l).PingBack(t.Context(),
			member.Member{ID: "server", PeerAddr: "server"})
		if err != nil || reached {
			t.Fatalf("PingBack from an unknown member = %t, %v; want false, nil", reached, err)
		}
		if id := <-lookups; id != "liar" {
			t.Errorf("server looked up member %q; want \"liar\", the ID in the certificate", id)
		}
	})
}
