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

func authority(t testing.TB) *certs.Authority {
	t.Helper()
	a, err := certs.New()
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func memberOf(t testing.TB, a *certs.Authority, id string) *certs.Identity {
	t.Helper()
	m, err := a.Identity(id, ProtocolGRPC, ProtocolStream)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// openTLS serves a peer listener that accepts members of a's farm only.
func openTLS(t testing.TB, a *certs.Authority, l net.Listener, log io.Writer, streams func(net.Conn)) *Network {
	t.Helper()
	return serve(t, memberOf(t, a, "server"), l, log, Options{Streams: streams})
}

// tlsNetwork returns the connections of a member. Nil means TCP.
func tlsNetwork(t testing.TB, a *certs.Authority, id string, l *bufconn.Listener) *Network {
	t.Helper()
	var dial func(context.Context, string) (net.Conn, error)
	if l != nil {
		dial = func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }
	}
	p := dialer(t, memberOf(t, a, id), dial)
	t.Cleanup(p.Close)
	return p
}

func TestAStreamIsRecognizedByItsProtocol(t *testing.T) {
	a := authority(t)
	taken := make(chan net.Conn, 1)
	l := listenTCP(t)
	e := openTLS(t, a, l, io.Discard, func(c net.Conn) { taken <- c })
	client := tlsNetwork(t, a, "client", nil)
	dial := func() (net.Conn, error) { return client.DialStream(t.Context(), l.Addr().String()) }
	here, there := echoed(t, dial, taken)
	for want, c := range map[string]net.Conn{"server": here, "client": there} {
		if h, ok := c.(peerid.Identifier); !ok || h.PeerID() != want {
			t.Errorf("the stream to %s does not say so", want)
		}
	}
	checkStream(t, here, there)
	ping(t, client, l.Addr().String())
	if n := e.rejections.count.Load(); n != 0 {
		t.Errorf("%d refused connections counted; want none", n)
	}
}

func TestATLSStreamOutlivesTheHandshakeDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		taken := make(chan net.Conn, 1)
		l := bufconn.Listen(64 << 10)
		openTLS(t, a, l, io.Discard, func(c net.Conn) { taken <- c })
		client := tlsNetwork(t, a, "client", l)
		here, there := echoed(t, func() (net.Conn, error) {
			return client.DialStream(t.Context(), "server")
		}, taken)
		go func() {
			time.Sleep(10 * timing.IdleTimeout)
			_, _ = io.WriteString(here, "late")
		}()
		late := make([]byte, 4)
		if _, err := io.ReadFull(there, late); err != nil {
			t.Errorf("ReadFull of what came late = %v; want it", err)
		}
		_, _ = here.Close(), there.Close()
	})
}

func TestADeadlineSetAtOnceOnATLSStreamStays(t *testing.T) {
	t.Parallel()
	a := authority(t)
	over := make(chan error, 1)
	l := listenTCP(t)
	openTLS(t, a, l, io.Discard, func(c net.Conn) {
		_ = c.SetDeadline(time.Now().Add(30 * time.Millisecond))
		go func() {
			defer func() { _ = c.Close() }()
			_, err := c.Read(make([]byte, 1))
			over <- err
		}()
	})
	client := tlsNetwork(t, a, "client", nil)
	for range 20 {
		c, err := client.DialStream(t.Context(), l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if err := <-over; !isTimeout(err) {
			t.Fatalf("Read = %v; want the taker's deadline exceeded", err)
		}
		_ = c.Close()
	}
}

func isTimeout(err error) bool {
	timeout, ok := errors.AsType[net.Error](err)
	return ok && timeout.Timeout()
}

func TestRefusedTLSConnectionsAreCountedAndLoggedOnceAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, other := authority(t), authority(t)
		l := bufconn.Listen(64 << 10)
		var log bytes.Buffer
		e := openTLS(t, a, l, &log, nil)
		greeting := "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
		outsiders := []string{
			"GET / HTTP/1.1\r\nHost: x\r\n\r\n", strings.Repeat("\x00", 64), greeting + strings.Repeat("\x00", 64),
			"\x16\x03\x01\x00\x05hello", "\x16\x03\x01\xff\xff" + strings.Repeat("x", 70_000),
			"\x17\x03\x03\x00\x10" + strings.Repeat("x", 16),
		}
		for _, sent := range outsiders {
			checkRefused(t, l, sent, 0)
		}
		n := int64(len(outsiders))
		for name, m := range map[string]*certs.Identity{
			"of another farm":    memberOf(t, other, "server"),
			"without a protocol": memberOf(t, a, "client"),
		} {
			raw, err := l.Dial()
			if err != nil {
				t.Fatal(err)
			}
			protocol := ProtocolGRPC
			if name == "without a protocol" {
				protocol = ProtocolStream // that nobody takes here
			}
			if c, _, err := m.Client(t.Context(), raw, "", protocol); err == nil {
				_, err = c.Read(make([]byte, 1))
				if err == nil {
					t.Errorf("a peer %s was accepted", name)
				}
			}
			_ = raw.Close()
			n++
		}
		synctest.Wait()
		if got := e.rejections.count.Load(); got != n {
			t.Errorf("%d refused connections counted; want %d", got, n)
		}
		if got := strings.Count(log.String(), "\n"); got != 1 {
			t.Errorf("%d lines logged within a minute; want 1:\n%s", got, &log)
		}
		for _, sent := range []string{"", "\x16\x03\x01\x01\x00half"} {
			checkRefused(t, l, sent, timing.IdleTimeout)
			n++
		}
		c, err := l.Dial() // a port check
		if err != nil {
			t.Fatal(err)
		}
		_ = c.Close()
		p := tlsNetwork(t, a, "client", l)
		ping(t, p, "server")
		if got := e.rejections.count.Load(); got != n {
			t.Errorf("%d refused connections counted after a member came; want %d", got, n)
		}
		p.Close()
	})
}

// checkRefused sends bytes that the server must refuse, and fails the test unless it closes the connection within a
// time. 0 means at once.
func checkRefused(t *testing.T, l *bufconn.Listener, sent string, within time.Duration) {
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
		t.Errorf("after %.20q the connection stayed open for %v; want at most %v", sent, took, within)
	}
}

func TestAThousandHalfOpenConnectionsDoNotKeepAMemberOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		l := bufconn.Listen(16 << 10)
		openTLS(t, a, l, io.Discard, nil)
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
			t.Errorf("a member was accepted after %v beside half-open connections; want it at once", took)
		}
	})
}

func TestAPeerWhoseCertificateIsRefusedIsUnreachable(t *testing.T) {
	for name, reverse := range map[string]bool{"refused here": false, "refused there": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, other := authority(t), authority(t)
				l := bufconn.Listen(64 << 10)
				openTLS(t, a, l, io.Discard, nil)
				var log bytes.Buffer
				e := tlsNetwork(t, other, "client", l)
				e.log = slog.New(slog.NewTextHandler(&log, nil))
				if reverse {
					e.dialer.secure = gullible{memberOf(t, other, "client")}
				}
				began := time.Now()
				if e.Reachable(t.Context(), member.Member{ID: "server", PeerAddr: "server"}) {
					t.Error("a node of another farm is reachable")
				}
				if took := time.Since(began); took > 0 || e.StatusOf("server") != Down {
					t.Errorf("StatusOf = %v after %v; want Down at once", e.StatusOf("server"), took)
				}
				if got := strings.Count(log.String(), "WARN"); got != 1 || e.tlsFailures.count.Load() < 1 {
					t.Errorf("%d warnings logged, %d counted; want 1 warning:\n%s",
						got, e.tlsFailures.count.Load(), &log)
				}
				e.Close()
			})
		})
	}
}

// gullible takes everybody at the other end for a member.
type gullible struct{ *certs.Identity }

func (g gullible) Client(ctx context.Context, raw net.Conn, _, protocol string) (net.Conn, peerid.Peer, error) {
	cfg := g.Config()
	cfg.NextProtos = []string{protocol}
	cfg.VerifyConnection = nil
	c := tls.Client(raw, cfg)
	return c, peerid.Peer{ID: "whoever", Server: true}, c.HandshakeContext(ctx)
}

func TestALiveMemberIsReachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		l := bufconn.Listen(64 << 10)
		openTLS(t, a, l, io.Discard, nil)
		e := tlsNetwork(t, a, "client", l)
		if !e.Reachable(t.Context(), member.Member{ID: "server", PeerAddr: "server"}) {
			t.Error("a member is not reachable")
		}
		if c := e.conns["server"]; c.activity.lastByte.Load() == 0 {
			t.Error("the connection does not know when it brought a byte")
		}
		e.Close()
	})
}

func TestOversizedMessagesAndFramesOfAMemberAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		l := bufconn.Listen(64 << 10)
		openTLS(t, a, l, io.Discard, nil)
		p := tlsNetwork(t, a, "client", l)
		c, err := p.Conn("server")
		if err != nil {
			t.Fatal(err)
		}
		err = c.Invoke(t.Context(), peerspb.Peers_Ping_FullMethodName,
			&peerspb.PingReply{Node: strings.Repeat("x", MaxMessage+1)}, &peerspb.PingReply{})
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a call with a message that is too large = %v; want ResourceExhausted", err)
		}
		for name, frame := range map[string][]byte{
			"a large frame":        {0xff, 0xff, 0xff, byte(http2.FrameData), 0, 0, 0, 0, 1},
			"data without a call":  append([]byte{0, 0, 4, byte(http2.FrameData), 0, 0, 0, 0, 0}, 1, 2, 3, 4),
			"a frame of nonsense ": []byte("\x00\x00\x05\x06\x00\x00\x00\x00\x00hello"),
		} {
			raw, err := l.Dial()
			if err != nil {
				t.Fatal(err)
			}
			secured, _, err := memberOf(t, a, "client").Client(t.Context(), raw, "", ProtocolGRPC)
			if err != nil {
				t.Fatal(err)
			}
			_ = secured.SetDeadline(time.Now().Add(time.Second))
			_, _ = secured.Write(append([]byte(http2.ClientPreface+"\x00\x00\x00\x04\x00\x00\x00\x00\x00"), frame...))
			if _, err := io.Copy(io.Discard, secured); isTimeout(err) {
				t.Errorf("%s left the connection open: %v", name, err)
			}
			_ = raw.Close()
		}
		ping(t, p, "server")
	})
}

func TestIdleTLSConnectionsCostLittle(t *testing.T) {
	const connections = 200
	a, l := authority(t), listenTCP(t)
	openTLS(t, a, l, io.Discard, nil)
	shared := memberOf(t, a, "client")
	before := inUse()
	for range connections {
		p := dialer(t, shared, nil)
		t.Cleanup(p.Close)
		ping(t, p, l.Addr().String())
	}
	each := (inUse() - before) / connections
	t.Logf("%d KiB for both ends of an idle connection", each>>10)
	if most := uint64(160 << 10); each > most {
		t.Errorf("an idle connection takes %d bytes at both ends; want at most %d", each, most)
	}
}

func TestPingBackGoesToTheCallerOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		l := bufconn.Listen(64 << 10)
		asked := make(chan string, 1)
		serve(t, memberOf(t, a, "server"), l, io.Discard,
			Options{Member: func(id string) (member.Member, bool) {
				asked <- id
				return member.Member{}, false
			}})
		// The Network calls itself "client", but its certificate says "liar".
		reached, err := tlsNetwork(t, a, "liar", l).PingBack(t.Context(),
			member.Member{ID: "server", PeerAddr: "server"})
		if err != nil || reached {
			t.Fatalf("PingBack of an unknown member = %t, %v; want false", reached, err)
		}
		if id := <-asked; id != "liar" {
			t.Errorf("the node looked for %q; want liar", id)
		}
	})
}
