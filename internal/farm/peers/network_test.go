package peers

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// endlessCall is a call from the table of roles that the Network of serve never answers.
const endlessCall = "/pullonce.transfer.Transfer/Exchange"

// serve opens a Network named "server" that listens on l until the test ends.
func serve(t testing.TB, secure Secure, l net.Listener, log io.Writer, opts Options) *Network {
	t.Helper()
	cfg := Default()
	cfg.Self = member.Member{ID: "server", PeerAddr: l.Addr().String()}
	n, err := New(cfg, secure, opts, slog.New(slog.NewTextHandler(log, nil)))
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(n.ServerOptions()...)
	n.Register(s)
	service, method, _ := strings.Cut(endlessCall[1:], "/")
	s.RegisterService(&grpc.ServiceDesc{ServiceName: service, HandlerType: (*any)(nil), Streams: []grpc.StreamDesc{{
		StreamName:    method,
		ClientStreams: true,
		ServerStreams: true,
		Handler: func(_ any, s grpc.ServerStream) error {
			<-s.Context().Done()
			return nil
		},
	}}}, nil)
	served := make(chan error, 1)
	go func() { served <- s.Serve(Listener(l)) }()
	t.Cleanup(func() {
		s.Stop()
		<-served
	})
	return n
}

// dialer returns a Network that only dials. Nil means TCP.
func dialer(t testing.TB, secure Secure, dial func(context.Context, string) (net.Conn, error)) *Network {
	t.Helper()
	cfg := Default()
	cfg.Self = member.Member{ID: "client", PeerAddr: "client"}
	cfg.Dial = dial
	n, err := New(cfg, secure, Options{}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func listenTCP(t testing.TB) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func ping(t testing.TB, p *Network, address string) {
	t.Helper()
	c, err := p.Conn(address)
	if err != nil {
		t.Fatal(err)
	}
	if r, err := peerspb.NewPeersClient(c).Ping(t.Context(), &peerspb.PingRequest{}); err != nil ||
		r.GetNode() != "server" {
		t.Fatalf("Ping = %v, %v; want the server's answer", r, err)
	}
}

func TestNoConnectionIsOpenedOnceAllAreClosed(t *testing.T) {
	p := tlsNetwork(t, authority(t), "client", nil)
	p.Close()
	if _, err := p.Conn("127.0.0.1:1"); !errors.Is(err, ErrClosed) {
		t.Errorf("Conn after Close = %v; want %v", err, ErrClosed)
	}
}

func inUse() uint64 {
	var m runtime.MemStats
	for range 3 { // what a pool keeps is gone after two
		runtime.GC()
	}
	runtime.ReadMemStats(&m)
	return m.HeapInuse + m.StackInuse
}

// A countedConn is counted as long as it is open.
type countedConn struct {
	net.Conn
	open   *atomic.Int64
	closed atomic.Bool
}

func (c *countedConn) Close() error {
	if !c.closed.Swap(true) {
		c.open.Add(-1)
	}
	return c.Conn.Close()
}

func TestAConnectionThatNobodyUsesIsClosedAndOpenedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, l := authority(t), bufconn.Listen(64<<10)
		openTLS(t, a, l, io.Discard, nil)
		var conns atomic.Int64
		p := dialer(t, memberOf(t, a, "client"), func(ctx context.Context, _ string) (net.Conn, error) {
			c, err := l.DialContext(ctx)
			conns.Add(1)
			return &countedConn{Conn: c, open: &conns}, err
		})
		t.Cleanup(p.Close)
		ping(t, p, "server")
		time.Sleep(idleTimeout / 2)
		if got := conns.Load(); got != 1 {
			t.Errorf("%d connections are open while it is in use; want 1", got)
		}
		time.Sleep(idleTimeout)
		synctest.Wait()
		if got := conns.Load(); got != 0 {
			t.Errorf("%d connections are open after %v without use; want none", got, idleTimeout)
		}
		ping(t, p, "server")
	})
}

func TestTheCallsOfOnePeerAreLimited(t *testing.T) {
	a, l := authority(t), listenTCP(t)
	openTLS(t, a, l, io.Discard, nil)
	p := tlsNetwork(t, a, "client", nil)
	c, err := p.Conn(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	for range maxStreams {
		if _, err := c.client().NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			endlessCall); err != nil {
			t.Fatal(err)
		}
	}
	short, stop := context.WithTimeout(ctx, 100*time.Millisecond)
	defer stop()
	if _, err := peerspb.NewPeersClient(c).Ping(short, &peerspb.PingRequest{}); err == nil {
		t.Errorf("a call beyond %d was taken", maxStreams)
	}
	ping(t, tlsNetwork(t, a, "other", nil), l.Addr().String())
}

func TestAStreamThatHasEndedLeavesRoomForAnother(t *testing.T) {
	a, l := authority(t), listenTCP(t)
	openTLS(t, a, l, io.Discard, nil)
	p := tlsNetwork(t, a, "client", nil)
	c, err := p.Conn(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	for range maxSwarmStreams + 1 {
		ctx, cancel := context.WithCancel(t.Context())
		_, err := c.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, endlessCall)
		if cancel(); err != nil {
			t.Fatal(err)
		}
	}
}
