//go:build system

package fleet

import (
	"context"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/systemtest"
)

// P1, P13.
func TestHostsThatStartInAnyOrderFormOneFarm(t *testing.T) {
	t.Parallel()
	for name, maxPause := range map[string]time.Duration{"at once": 1, "one by one": 2 * time.Second} {
		t.Run(name, func(t *testing.T) {
			if name == "at once" {
				systemtest.OnlyLong(t, "the other tests start their hosts at once")
			}
			f := newFleet(t, "72h")
			roles := []role{server, server, server, agent, agent, agent, agent}
			rand.Shuffle(len(roles), func(i, j int) { roles[i], roles[j] = roles[j], roles[i] })
			systemtest.Notef(t, "order: %v", roles)
			for _, r := range roles {
				f.add(r)
				time.Sleep(rand.N(maxPause))
			}
			f.awaitReady(f.hosts...)
			f.awaitWell()
			f.load.publish()
			for _, h := range f.hosts {
				f.must(f.load.push(interrupted, h))
			}
			f.load.checkFetchedOnce()
			f.load.checkAllPushed()
		})
	}
}

// P1, P5, P13.
func TestEveryHostIsReplacedWithoutALoss(t *testing.T) {
	t.Parallel()
	kill := func(f *fleet, h *host) { f.kill(h) }
	drain := func(f *fleet, h *host) {
		f.operate(h, "node", "drain")
		f.terminate(h)
	}
	for _, c := range []struct {
		name     string
		stop     func(*fleet, *host)
		newFirst bool // the new host is ready before the old one stops
	}{
		{"SIGTERM", (*fleet).terminate, false},
		{"kill", kill, false},
		{"kill after the new one is ready", kill, true},
		{"drain", drain, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.name != "kill" {
				systemtest.OnlyLong(t, "the case \"kill\" replaces all hosts too")
			}
			f := startFleet(t, 4, "5m")
			for _, old := range slices.Clone(f.hosts) {
				began := time.Now()
				if !c.newFirst {
					c.stop(f, old)
				}
				fresh := f.add(old.role)
				f.load.publish()
				f.awaitReady(fresh)
				f.load.start(fresh)
				if c.newFirst {
					c.stop(f, old)
				}
				systemtest.Notef(t, "%s replaced %s in %.1f s", fresh.name, old.name, time.Since(began).Seconds())
			}
			f.load.awaitPushes()
			f.awaitWell()
			f.checkUserAndPin()
			f.load.checkFetchedOnce()
			f.load.checkAllPushed()
		})
	}
}

// P13.
func TestABackupBringsUsersAndPinsToAllNewHosts(t *testing.T) {
	f := startFleet(t, 2, "72h")
	backup := filepath.Join(f.dir, "backup")
	f.operate(f.aServer(), "catalog", "backup", backup)
	f.kill(f.hosts...)

	f.addAll(3, 2)
	f.awaitWell()
	if review := f.operate(f.aServer(), "catalog", "restore", backup); !strings.Contains(review, "alice") {
		t.Errorf("p2pctl catalog restore = %q; want the user alice for review", review)
	}
	f.checkUserAndPin()
	for _, h := range f.hosts {
		f.await("a push on "+h.name, func(ctx context.Context) error { return f.load.push(ctx, h) })
	}
}

// P5.
func TestOneCommandRepairsAFarmThatLostTwoOfThreeServers(t *testing.T) {
	f := startFleet(t, 2, "72h")
	f.load.stopHosted()
	f.awaitWell() // all blobs have their three replicas
	f.kill(f.withRole(server)[:2]...)
	if f.load.push(interrupted, f.aServer()) == nil {
		t.Error("a push without a quorum worked")
	}

	f.operate(f.aServer(), "catalog", "restore")
	for _, h := range f.hosts {
		f.await("a push on "+h.name, func(ctx context.Context) error { return f.load.push(ctx, h) })
	}
	f.checkUserAndPin()
	f.load.checkAllPushed()
}

// P5, P13.
func TestASecondServerOfASmallFarmIsReadyOnlyWithTheImages(t *testing.T) {
	f := newFleet(t, "72h")
	addServer := func() *host {
		h := f.newHost(server)
		h.env = []string{"P2PD_CATALOG_EXPECT=1"}
		return f.start(h)
	}
	old := addServer()
	f.awaitReady(f.add(agent), old)
	f.must(f.load.push(interrupted, old))

	fresh := addServer()
	f.awaitReady(fresh)
	f.kill(old)
	f.operate(fresh, "catalog", "restore")
	f.load.checkAllPushed()
}
