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

// Servers and agents form a single farm regardless of their start order (P13). The farm downloads each blob from the
// upstream only once (P1).
func TestFarmFormsInAnyStartOrder(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		maxPause time.Duration // upper limit of the random delay between host starts
		longOnly bool
	}{
		{name: "simultaneous start", maxPause: time.Nanosecond, longOnly: true},
		{name: "staggered start", maxPause: 2 * time.Second},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.longOnly {
				systemtest.OnlyLong(t, "the other fleet tests also start hosts concurrently")
			}
			f := newFleet(t, "72h")
			roles := []role{server, server, server, agent, agent, agent, agent}
			rand.Shuffle(len(roles), func(i, j int) { roles[i], roles[j] = roles[j], roles[i] })
			systemtest.Notef(t, "host start order: %v", roles)

			for _, r := range roles {
				f.add(r)
				time.Sleep(rand.N(c.maxPause))
			}
			f.awaitReady(f.hosts...)
			f.awaitHealthy()

			f.load.publish()
			for _, h := range f.hosts {
				f.must(f.load.push(interrupted, h))
			}
			f.load.checkFetchedOnce(0)
			f.load.checkAllPushed()
		})
	}
}

// Every host can be replaced, one at a time, while the farm is under load (P13). No pushed image, user or pin is lost
// (P5), and the replacements do not cause cached blobs to be downloaded from the upstream again (P1).
func TestRollingReplacementPreservesData(t *testing.T) {
	t.Parallel()

	// On a busy machine, two hosts can download the same new blob: one host may be briefly unresponsive, or a new host
	// may claim the blob before gossip has announced that host. See "Duplicate downloads" in docs/failures.md. Allow a
	// second copy of one image, which has a configuration and two layers. The tests in virtual time allow none.
	const maxDuplicates = 3

	kill := func(f *fleet, h *host) { f.kill(h) }
	drain := func(f *fleet, h *host) {
		f.mustP2pctl(h, "node", "drain")
		f.terminate(h)
	}

	for _, c := range []struct {
		name     string
		stop     func(*fleet, *host)
		newFirst bool // wait until the replacement is ready before stopping the old host
		longOnly bool
	}{
		{name: "SIGTERM", stop: (*fleet).terminate, longOnly: true},
		{name: "SIGKILL", stop: kill},
		{name: "SIGKILL after replacement is ready", stop: kill, newFirst: true, longOnly: true},
		{name: "drain", stop: drain, longOnly: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.longOnly {
				systemtest.OnlyLong(t, "the SIGKILL subtest also covers replacing every host")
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
			f.awaitHealthy()
			f.checkUserAndPin()
			f.load.checkFetchedOnce(maxDuplicates)
			f.load.checkAllPushed()
		})
	}
}

// After all hosts are lost, restoring a catalog backup on new hosts recovers the users and pinned tags (P13).
func TestRestoreRecoversUsersAndPinsOnNewHosts(t *testing.T) {
	f := startFleet(t, 2, "72h")
	backup := filepath.Join(f.dir, "backup")
	f.mustP2pctl(f.anyServer(), "catalog", "backup", backup)
	f.kill(f.hosts...)

	f.addAll(3, 2)
	f.awaitHealthy()

	if out := f.mustP2pctl(f.anyServer(), "catalog", "restore", backup); !strings.Contains(out, "alice") {
		t.Errorf("p2pctl catalog restore = %q; want it to list the user alice", out)
	}
	f.checkUserAndPin()

	for _, h := range f.hosts {
		f.await("push to succeed on "+h.name, func(ctx context.Context) error { return f.load.push(ctx, h) })
	}
}

// After two of three servers are lost, "p2pctl catalog restore" makes the farm writable again and preserves all users,
// pins and pushed images (P5).
func TestRestoreMakesFarmWritableAfterQuorumLoss(t *testing.T) {
	f := startFleet(t, 2, "72h")
	f.load.stopHosted()
	f.awaitHealthy() // Wait until all three servers have a replica of every pushed blob.

	f.kill(f.withRole(server)[:2]...)
	if f.load.push(interrupted, f.anyServer()) == nil {
		t.Error("push succeeded without a quorum; want an error")
	}

	f.mustP2pctl(f.anyServer(), "catalog", "restore")
	for _, h := range f.hosts {
		f.await("push to succeed on "+h.name, func(ctx context.Context) error { return f.load.push(ctx, h) })
	}
	f.checkUserAndPin()
	f.load.checkAllPushed()
}

// A server that joins a single-server farm does not report ready until it has replicated the hosted images. The first
// server can then fail without data loss (P5, P13).
func TestNewServerCopiesImagesBeforeBecomingReady(t *testing.T) {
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
	f.mustP2pctl(fresh, "catalog", "restore")
	f.load.checkAllPushed()
}
