package peers

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

var probeTarget = member.Member{ID: "server", PeerAddr: "server"}

// newProber returns a Network that sends all connections to the node "server". It calls connect before each dial, so
// that tests can inject delays and errors.
func newProber(t *testing.T, connect func(context.Context) error) *Network {
	t.Helper()
	a := newCA(t)
	l := bufconn.Listen(64 << 10)
	serveTLS(t, a, l, io.Discard, nil)
	n := newClient(t, newIdentity(t, a, "client"), func(ctx context.Context, _ string) (net.Conn, error) {
		if err := connect(ctx); err != nil {
			return nil, err
		}
		return l.DialContext(ctx)
	})
	t.Cleanup(n.Close)
	return n
}

func sleepFor(delay time.Duration) func(context.Context) error {
	return func(ctx context.Context) error { return sleep.For(ctx, delay) }
}

func TestProbeSetsPeerStatusTemporarily(t *testing.T) {
	for name, row := range map[string]struct {
		id      string
		connect func(context.Context) error
		want    Status
		took    time.Duration
	}{
		"responsive":                {"server", sleepFor(0), Responsive, 0},
		"unresponsive":              {"server", sleepFor(time.Hour), Unresponsive, timing.MinHedgeDelay},
		"connection refused":        {"server", func(context.Context) error { return syscall.ECONNREFUSED }, Down, 0},
		"different node at address": {"predecessor", sleepFor(0), Down, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newProber(t, row.connect)
				began := time.Now()
				reachable := n.Reachable(t.Context(), member.Member{ID: row.id, PeerAddr: "server"})
				if got, took := n.StatusOf(row.id), time.Since(began); got != row.want || took != row.took {
					t.Errorf("peer status = %v after probing for %v; want %v after %v", got, took, row.want, row.took)
				}

				want := row.want == Responsive
				if reachable != want || slices.Contains(n.Lost(), row.id) == want {
					t.Errorf("peer reachable = %v, lost peers = %v; want %v, and the peer listed only if unreachable",
						reachable, n.Lost(), want)
				}

				time.Sleep(timing.IdleTimeout + timing.HintTTL)
				if lost := n.Lost(); len(lost) > 0 {
					t.Errorf("lost peers after the probe result expired = %v; want none", lost)
				}
			})
		})
	}
}

func TestProbeIsReusedAndContinuesAfterCallerReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newProber(t, sleepFor(5*timing.MinHedgeDelay))
		first := n.startProbe(probeTarget)
		if n.Reachable(t.Context(), probeTarget) || n.startProbe(probeTarget) != first {
			t.Fatal("slow peer is reachable or was probed again; want it unreachable with its first probe pending")
		}

		<-first.done
		if got := n.StatusOf(probeTarget.ID); got != Responsive {
			t.Errorf("peer status after a late reply = %v; want Responsive", got)
		}
	})
}

func TestProbeDoesNotMarkPeerLostWhenCallerTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newProber(t, sleepFor(timing.MinHedgeDelay/2))
		ctx, cancel := context.WithTimeout(t.Context(), timing.MinHedgeDelay/4)
		defer cancel()
		n.Reachable(ctx, probeTarget)
		synctest.Wait()
		if lost := n.Lost(); len(lost) > 0 {
			t.Errorf("lost peers after the caller timed out = %v; want none", lost)
		}
	})
}

func TestProbeReachesRestartedPeerImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		restart := time.Now().Add(time.Minute)
		n := newProber(t, func(context.Context) error {
			if time.Now().Before(restart) {
				return syscall.ECONNREFUSED
			}
			return nil
		})

		n.Reachable(t.Context(), probeTarget)
		time.Sleep(time.Until(restart)) // let gRPC's reconnection backoff grow
		if !n.Reachable(t.Context(), probeTarget) {
			t.Error("Reachable after the restart = false; want true")
		}
	})
}

func TestProbeWaitsLongerAfterProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newProber(t, sleepFor(3*timing.MinHedgeDelay))
		n.RecordPause(time.Hour)
		if got := n.HedgeDelay(); got != timing.MaxHedgeDelay || n.CPUDelay() == 0 {
			t.Errorf("after a long pause: HedgeDelay = %v, CPUDelay = %v; want %v and a nonzero CPUDelay",
				got, n.CPUDelay(), timing.MaxHedgeDelay)
		}
		if !n.Reachable(t.Context(), probeTarget) {
			t.Error("Reachable(slow peer) after a process pause = false; want true")
		}

		time.Sleep(time.Hour)
		if got := n.HedgeDelay(); got != timing.MinHedgeDelay || n.CPUDelay() != 0 {
			t.Errorf("an hour after the process paused: HedgeDelay = %v, CPUDelay = %v; want %v and no CPU delay",
				got, n.CPUDelay(), timing.MinHedgeDelay)
		}
	})
}

func TestWatchCancelsCallOnlyIfPeerIsUnresponsive(t *testing.T) {
	for delay, want := range map[time.Duration]error{0: nil, time.Hour: ErrUnresponsive} {
		synctest.Test(t, func(t *testing.T) {
			err := newProber(t, sleepFor(delay)).Watch(t.Context(), probeTarget, sleepFor(time.Minute))
			if !errors.Is(err, want) {
				t.Errorf("Watch() with a connection delay of %v = %v; want %v", delay, err, want)
			}
		})
	}
}
