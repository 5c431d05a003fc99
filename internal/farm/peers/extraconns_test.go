package peers

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

// A tallyConn counts the bytes that it has sent.
type tallyConn struct {
	net.Conn
	sent atomic.Int64
}

func (c *tallyConn) Write(p []byte) (int, error) {
	c.sent.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func TestOnlyAFastLinkGetsMoreConnectionsAndTheyCloseWhenIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, l := authority(t), bufconn.Listen(1<<20)
		take := func(_ any, s grpc.ServerStream) error {
			m := &bulk.Message{Head: &emptypb.Empty{}}
			if err := s.RecvMsg(m); err != nil {
				return err
			}
			m.Free()
			return s.SendMsg(&emptypb.Empty{})
		}
		options := tlsNetwork(t, a, "server", nil).ServerOptions()
		s := grpc.NewServer(append(options, grpc.UnknownServiceHandler(take))...)
		go func() { _ = s.Serve(Listener(l)) }()
		defer s.Stop()
		dialed := make(chan *tallyConn, 100)
		n := dialer(t, memberOf(t, a, "client"), func(ctx context.Context, _ string) (net.Conn, error) {
			raw, err := l.DialContext(ctx)
			c := &tallyConn{Conn: raw}
			dialed <- c
			return c, err
		})
		defer n.Close()
		c, err := n.Conn("server")
		if err != nil {
			t.Fatal(err)
		}
		c.extra.most = maxConnections - 1 // as on a large host
		data := make([]byte, 1<<20)
		send := func(gap time.Duration) {
			for range 48 {
				m := &bulk.Message{Head: &emptypb.Empty{}, Data: mem.BufferSlice{mem.SliceBuffer(data)}}
				err := c.Invoke(t.Context(), "/pullonce.transfer.Transfer/Scatter", m, &emptypb.Empty{})
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(gap)
			}
		}
		if send(8 * time.Millisecond); len(dialed) != 1 {
			t.Fatalf("%d connections at 1 Gbit/s; want 1", len(dialed))
		}
		time.Sleep(time.Second)
		if send(time.Millisecond); len(dialed) != maxConnections {
			t.Fatalf("%d connections at 8 Gbit/s; want %d", len(dialed), maxConnections)
		}
		for range maxConnections {
			if sent := (<-dialed).sent.Load(); sent < int64(len(data)) {
				t.Errorf("a connection has sent %d bytes; want pieces on each", sent)
			}
		}
		time.Sleep(2*extraIdleTimeout + time.Second)
		for _, conn := range c.extra.conns {
			if state := conn.GetState(); state != connectivity.Idle {
				t.Errorf("an unused extra connection is %v; want it closed", state)
			}
		}
	})
}
