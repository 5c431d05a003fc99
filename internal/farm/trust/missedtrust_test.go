package trust

import (
	"context"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/sleep"
)

// missRemoval lets the voters "stale" and "stolen" miss that a removes the trust of "stolen", and opens both again. Only a
// still runs. The catalog does not answer, and "stale" knows no member by gossip.
func (f *virtualFarm) missRemoval() (a, stale, stolen *virtualNode) {
	f.t.Helper()
	nodes := f.start(5, "a", "stale", "stolen", "b", "c")
	nodes[1].stop()
	nodes[2].stop()
	if err := nodes[0].SetTrusted(f.t.Context(), "stolen", false); err != nil {
		f.t.Fatal(err)
	}
	nodes[3].stop()
	nodes[4].stop()
	f.setCatalogDown(true)
	f.setIsolated("stale", true)
	return nodes[0], f.open("stale"), f.open("stolen")
}

func TestAStartWaitsBrieflyForTheStatesOfOthers(t *testing.T) {
	for _, c := range []struct {
		name        string
		delays      map[string]time.Duration // of connections, by address
		wantWait    time.Duration
		wantTrusted bool // when the wait ends
	}{
		{"all answer or refuse", nil, 0, false},
		{"the stolen node is silent", map[string]time.Duration{"stolen": time.Hour}, catchUpTimeout, false},
		{"the only node that knows is late", map[string]time.Duration{"a": 2 * catchUpTimeout}, catchUpTimeout, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				_, stale, _ := farm.missRemoval()
				stale.replica.join.dial = func(ctx context.Context, address string) (net.Conn, error) {
					if err := sleep.For(ctx, c.delays[address]); err != nil {
						return nil, err
					}
					return farm.dial(ctx, address)
				}
				var background sync.WaitGroup
				began := time.Now()
				stale.CatchUpAtStart(t.Context(), func(f func() error) { background.Go(func() { _ = f() }) })
				if waited, trusted := time.Since(began), stale.IsTrusted("stolen"); waited != c.wantWait || trusted != c.wantTrusted {
					t.Errorf("CatchUpAtStart() took %v, and IsTrusted() = %t; want %v and %t", waited, trusted, c.wantWait, c.wantTrusted)
				}
				background.Wait()
				if stale.IsTrusted("stolen") {
					t.Error("IsTrusted() = true after all answers; want false")
				}
			})
		})
	}
}

// The voter was cut off, or its network came up late. A voter that reaches only the stolen node is a documented limit.
func TestAVoterAsksOthersBeforeItSendsTheSealKey(t *testing.T) {
	for name, reachable := range map[string]bool{"a node knows better": true, "no node knows better": false} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a, stale, stolen := farm.missRemoval()
				a.stop()
				stale.start()
				synctest.Wait()
				stale.synced.Store(true) // the stolen node has posed as the leader
				if reachable {
					a.restart()
					synctest.Wait()
				}
				key, err := stolen.readKey()
				if err != nil || !stale.IsTrusted("stolen") {
					t.Fatalf("readKey() = %v, and IsTrusted() = %t; want a voter that has missed the removal", err, stale.IsTrusted("stolen"))
				}
				_, err = stolen.replica.members.getSealKey(t.Context(), member.Member{ID: "stale", PeerAddr: "stale"}, stolen.Certificate(), key)
				if refused := status.Code(err) == codes.PermissionDenied; refused != reachable || !refused && err != nil {
					t.Errorf("GetSealKey() = %v; want PermissionDenied: %t", err, reachable)
				}
			})
		})
	}
}
