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
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// blockingCall is a gRPC method that any member may call. The handler that serve registers for it never responds.
const blockingCall = "/pullonce.transfer.Transfer/Exchange"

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
	service, method, _ := strings.Cut(blockingCall[1:], "/")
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

// newClient returns a Network that only makes outgoing connections. If dial is nil, it uses TCP.
func newClient(t testing.TB, secure Secure, dial func(context.Context, string) (net.Conn, error)) *Network {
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
	r, err := peerspb.NewPeersClient(c).Ping(t.Context(), &peerspb.PingRequest{})
	if err != nil || r.GetNode() != "server" {
		t.Fatalf("Ping() = %v, %v; want a reply from the server", r, err)
	}
}

func TestConnAfterCloseReturnsErrClosed(t *testing.T) {
	p := tlsNetwork(t, newCA(t), "client", nil)
	p.Close()
	if _, err := p.Conn("127.0.0.1:1"); !errors.Is(err, ErrClosed) {
		t.Errorf("Conn after Close = %v; want %v", err, ErrClosed)
	}
}

func memoryInUse() uint64 {
	var m runtime.MemStats
	for range 3 { // it takes two GC cycles to empty a sync.Pool
		runtime.GC()
	}
	runtime.ReadMemStats(&m)
	return m.HeapInuse + m.StackInuse
}

// A countedConn decrements a counter of open connections when it is first closed.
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

func TestIdleConnClosesAndReconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, nil)
		var conns atomic.Int64
		p := newClient(t, newIdentity(t, a, "client"), func(ctx context.Context, _ string) (net.Conn, error) {
			c, err := l.DialContext(ctx)
			conns.Add(1)
			return &countedConn{Conn: c, open: &conns}, err
		})
		t.Cleanup(p.Close)

		ping(t, p, "server")
		time.Sleep(idleTimeout / 2)
		if got := conns.Load(); got != 1 {
			t.Errorf("open connections before the idle timeout = %d; want 1", got)
		}

		time.Sleep(idleTimeout)
		synctest.Wait()
		if got := conns.Load(); got != 0 {
			t.Errorf("open connections = %d after the idle timeout of %v; want 0", got, idleTimeout)
		}

		ping(t, p, "server")
	})
}

func TestStreamLimitAppliesPerPeer(t *testing.T) {
	a := newCA(t)
	l := listenTCP(t)
	serveTLS(t, a, l, io.Discard, nil)
	p := tlsNetwork(t, a, "client", nil)
	c, err := p.Conn(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	for range maxStreams {
		_, err := c.client().NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, blockingCall)
		if err != nil {
			t.Fatal(err)
		}
	}

	short, stop := context.WithTimeout(ctx, 100*time.Millisecond)
	defer stop()
	_, err = peerspb.NewPeersClient(c).Ping(short, &peerspb.PingRequest{})
	if status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("Ping with %d streams open = %v; want DeadlineExceeded", maxStreams, err)
	}

	ping(t, tlsNetwork(t, a, "other", nil), l.Addr().String())
}

func TestStreamCancellationFreesSlot(t *testing.T) {
	a := newCA(t)
	l := listenTCP(t)
	serveTLS(t, a, l, io.Discard, nil)
	p := tlsNetwork(t, a, "client", nil)
	c, err := p.Conn(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}

	for range maxSwarmStreams + 1 {
		ctx, cancel := context.WithCancel(t.Context())
		_, err := c.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, blockingCall)
		if cancel(); err != nil {
			t.Fatal(err)
		}
	}
}
