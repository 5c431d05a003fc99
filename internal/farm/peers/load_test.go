package peers

import (
	"context"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
)

// A laggingConn holds back the data that it reads while isLagging is set.
type laggingConn struct {
	net.Conn
	isLagging *atomic.Bool
}

func (c laggingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.isLagging.Load() {
		time.Sleep(3 * timing.MinHedgeDelay)
	}
	return n, err
}

func TestHedgeDelayGrowsOnlyIfMostPeersAreSlow(t *testing.T) {
	for _, row := range []struct {
		peers, slow int
		grows       bool
	}{{1, 1, false}, {2, 1, false}, {8, 1, false}, {8, 2, false}, {2, 2, true}, {8, 8, true}} {
		t.Run(fmt.Sprintf("%d of %d", row.slow, row.peers), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a := newCA(t)
				l := bufconn.Listen(64 << 10)
				serveTLS(t, a, l, io.Discard, nil)

				lagging := map[string]*atomic.Bool{}
				for i := range row.peers {
					lagging[fmt.Sprint("peer", i)] = new(atomic.Bool)
				}
				n := newClient(t, newIdentity(t, a, "client"), func(ctx context.Context, to string) (net.Conn, error) {
					c, err := l.DialContext(ctx)
					return laggingConn{c, lagging[to]}, err
				})
				t.Cleanup(n.Close)
				for address := range lagging {
					ping(t, n, address)
				}

				for i := range row.slow {
					lagging[fmt.Sprint("peer", i)].Store(true)
				}
				<-n.startProbe(member.Member{ID: "server", PeerAddr: "peer0"}).done
				time.Sleep(timing.MinHedgeDelay)
				if got := n.HedgeDelay(); got > timing.MinHedgeDelay*5/4 != row.grows {
					t.Errorf("HedgeDelay() = %v; want it to grow: %v", got, row.grows)
				}

				for _, isLagging := range lagging {
					isLagging.Store(false)
				}
				time.Sleep(timing.MaxHedgeDelay)
			})
		})
	}
}

// Once every witness has responded or failed, the wait for a hung peer no longer counts as a response time.
func TestHedgeDelayIgnoresDeadWitness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, nil)

		var hasDied atomic.Bool
		n := newClient(t, newIdentity(t, a, "client"), func(ctx context.Context, to string) (net.Conn, error) {
			if to == "dead" && hasDied.Load() {
				return nil, net.ErrClosed
			}
			c, err := l.DialContext(ctx)
			if to == "dead" {
				return resetConn{c, &hasDied}, err
			}
			return distantConn{c}, err
		})
		t.Cleanup(n.Close)
		ping(t, n, "healthy")
		ping(t, n, "dead")
		hasDied.Store(true)
		time.Sleep(slowResponse)

		go n.measureLoad("hung", nil)
		time.Sleep(2 * timing.MinHedgeDelay)
		<-n.startProbe(member.Member{ID: "server", PeerAddr: "healthy"}).done

		if got := n.HedgeDelay(); got > timing.MinHedgeDelay*5/4 {
			t.Errorf("HedgeDelay() = %v; want about %v", got, timing.MinHedgeDelay)
		}
		time.Sleep(timing.MaxHedgeDelay)
	})
}

// A distantConn delays the data that it reads by a millisecond.
type distantConn struct{ net.Conn }

func (c distantConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err == nil {
		time.Sleep(time.Millisecond)
	}
	return n, err
}

// A resetConn fails on the first write after hasDied is set, like a connection to a host that has rebooted.
type resetConn struct {
	net.Conn
	hasDied *atomic.Bool
}

func (c resetConn) Write(b []byte) (int, error) {
	if c.hasDied.Load() {
		_ = c.Close()
	}
	return c.Conn.Write(b)
}
