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

var probed = member.Member{ID: "server", PeerAddr: "server"}

// prober returns a Network whose connections lead to the node "server", unless connect fails.
func prober(t *testing.T, connect func(context.Context) error) *Network {
	t.Helper()
	a, l := authority(t), bufconn.Listen(64<<10)
	openTLS(t, a, l, io.Discard, nil)
	n := dialer(t, memberOf(t, a, "client"), func(ctx context.Context, _ string) (net.Conn, error) {
		if err := connect(ctx); err != nil {
			return nil, err
		}
		return l.DialContext(ctx)
	})
	t.Cleanup(n.Close)
	return n
}

func after(delay time.Duration) func(context.Context) error {
	return func(ctx context.Context) error { return sleep.For(ctx, delay) }
}

func TestAProbeSetsAPeersStatusForAWhile(t *testing.T) {
	for name, row := range map[string]struct {
		id      string
		connect func(context.Context) error
		want    Status
		took    time.Duration
	}{
		"answers":      {"server", after(0), Responsive, 0},
		"frozen":       {"server", after(time.Hour), Unresponsive, timing.MinHedgeDelay},
		"refuses":      {"server", func(context.Context) error { return syscall.ECONNREFUSED }, Down, 0},
		"was replaced": {"predecessor", after(0), Down, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n, began := prober(t, row.connect), time.Now()
				reachable := n.Reachable(t.Context(), member.Member{ID: row.id, PeerAddr: "server"})
				if got, took := n.StatusOf(row.id), time.Since(began); got != row.want || took != row.took {
					t.Errorf("StatusOf = %v after %v; want %v after %v", got, took, row.want, row.took)
				}
				want := row.want == Responsive
				if reachable != want || slices.Contains(n.Lost(), row.id) == want {
					t.Errorf("Reachable = %v, Lost = %v; want %v, and the peer lost otherwise",
						reachable, n.Lost(), want)
				}
				time.Sleep(timing.IdleTimeout + timing.HintTTL)
				if lost := n.Lost(); len(lost) > 0 {
					t.Errorf("Lost long after the probe = %v; want none", lost)
				}
			})
		})
	}
}

func TestTheProbeOfASlowPeerIsSharedAndOutlivesItsCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := prober(t, after(5*timing.MinHedgeDelay))
		first := n.startProbe(probed)
		if n.Reachable(t.Context(), probed) || n.startProbe(probed) != first {
			t.Fatal("want the peer unreachable, and its first probe still in flight")
		}
		<-first.done
		if got := n.StatusOf(probed.ID); got != Responsive {
			t.Errorf("StatusOf after the late answer = %v; want Responsive", got)
		}
		if got := n.HedgeDelay(); got <= timing.MinHedgeDelay {
			t.Errorf("HedgeDelay after the late answer = %v; want more than %v", got, timing.MinHedgeDelay)
		}
	})
}

func TestACallerThatGivesUpLosesNoPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := prober(t, after(timing.MinHedgeDelay/2))
		ctx, cancel := context.WithTimeout(t.Context(), timing.MinHedgeDelay/4)
		defer cancel()
		n.Reachable(ctx, probed)
		synctest.Wait()
		if lost := n.Lost(); len(lost) > 0 {
			t.Errorf("Lost = %v; want none", lost)
		}
	})
}

func TestARestartedPeerIsReachableAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		restart := time.Now().Add(time.Minute)
		n := prober(t, func(context.Context) error {
			if time.Now().Before(restart) {
				return syscall.ECONNREFUSED
			}
			return nil
		})
		n.Reachable(t.Context(), probed)
		time.Sleep(time.Until(restart)) // gRPC's backoff has grown meanwhile
		if !n.Reachable(t.Context(), probed) {
			t.Error("Reachable after the restart = false; want true")
		}
	})
}

func TestPatienceGrowsWithThePausesOfThisProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := prober(t, after(3*timing.MinHedgeDelay))
		n.RecordPause(time.Hour)
		if got := n.HedgeDelay(); got != timing.MaxHedgeDelay || n.CPUDelay() == 0 {
			t.Errorf("after a long pause: HedgeDelay = %v, CPUDelay = %v; want %v and a delay",
				got, n.CPUDelay(), timing.MaxHedgeDelay)
		}
		if !n.Reachable(t.Context(), probed) {
			t.Error("Reachable of a slow peer after a pause = false; want true")
		}
		time.Sleep(time.Hour)
		if got := n.HedgeDelay(); got != timing.MinHedgeDelay || n.CPUDelay() != 0 {
			t.Errorf("an hour later: HedgeDelay = %v, CPUDelay = %v; want %v, 0", got, n.CPUDelay(),
				timing.MinHedgeDelay)
		}
	})
}

func TestWatchCancelsACallOnlyWhenThePeerIsSilent(t *testing.T) {
	for delay, want := range map[time.Duration]error{0: nil, time.Hour: ErrUnresponsive} {
		synctest.Test(t, func(t *testing.T) {
			if err := prober(t, after(delay)).Watch(t.Context(), probed, after(time.Minute)); !errors.Is(err, want) {
				t.Errorf("Watch of a long call to a peer that connects after %v = %v; want %v", delay, err, want)
			}
		})
	}
}
