package handshake

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A fakeConn is a connection that implements only RemoteAddr.
type fakeConn struct {
	net.Conn

	address string
}

func (c fakeConn) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(c.address))
}

func TestLimiterCancelsOldestHandshakeAfterGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Limits{Running: 4, PerIP: 4})
		c := fakeConn{address: "10.0.0.1:9"}
		var early []context.Context
		for range 4 {
			ctx, s, err := l.Acquire(t.Context(), c)
			if err != nil {
				t.Fatal(err)
			}
			_ = s.awaitTurn(ctx)
			early = append(early, ctx)
		}

		if _, _, err := l.Acquire(t.Context(), c); err == nil {
			t.Error("Acquire() while four handshakes are active = nil; want an error")
		}

		time.Sleep(evictionGrace)
		_, s, err := l.Acquire(t.Context(), c)
		if err != nil || !errors.Is(context.Cause(early[0]), errNoRoom) || early[1].Err() != nil {
			t.Errorf("Acquire() after evictionGrace = %v, oldest handshake cancelled with %v; want nil, %v",
				err, context.Cause(early[0]), errNoRoom)
		}

		for range 2 { // Release is idempotent
			if s.Release(); l.Len() != 3 {
				t.Errorf("Len() after Release() = %d; want 3", l.Len())
			}
		}
	})
}

func TestLimiterEvictsIdleConnectionsFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Limits{Running: 3, PerIP: 2})
		acquire := func(address string) (*Slot, context.Context, error) {
			ctx, s, err := l.Acquire(t.Context(), fakeConn{address: address})
			return s, ctx, err
		}

		s, active, _ := acquire("10.0.0.1:1")
		_ = s.awaitTurn(active)
		_, idle, _ := acquire("10.0.0.1:2")
		_, other, _ := acquire("10.0.0.2:1")

		_, _, err := acquire("10.0.0.1:3")
		if err != nil || idle.Err() == nil || other.Err() != nil || active.Err() != nil {
			t.Errorf("Acquire() at the per-IP limit = %v; want nil and only that IP's idle connection evicted", err)
		}

		if _, _, err := acquire("10.0.0.3:1"); err != nil || other.Err() == nil || active.Err() != nil {
			t.Errorf("Acquire() at the total limit = %v; want nil and the oldest idle connection evicted", err)
		}
	})
}

// Handshakes above the concurrency limit wait in a queue. They must eventually start even if no earlier handshake ever
// finishes.
func TestLimiterQueuesExcessHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const running, all = 3, 48
		l := NewLimiter(Limits{Running: running, Waiting: all - running, PerIP: 1})

		var started atomic.Int64
		for i := range all {
			ctx, s, err := l.Acquire(t.Context(), fakeConn{address: fmt.Sprintf("10.0.0.%d:9", i)})
			if err != nil {
				t.Fatalf("Acquire() for connection %d = %v; want nil", i, err)
			}
			go func() {
				if s.awaitTurn(ctx) == nil {
					started.Add(1)
				}
			}()
			synctest.Wait()
		}

		if _, _, err := l.Acquire(t.Context(), fakeConn{address: "10.0.1.1:9"}); err == nil {
			t.Error("Acquire() with a full queue = nil; want an error")
		}

		for want := int64(running); want <= all; want += running {
			if synctest.Wait(); started.Load() != want {
				t.Fatalf("started handshakes = %d; want %d", started.Load(), want)
			}
			time.Sleep(maxTurn)
		}
	})
}
