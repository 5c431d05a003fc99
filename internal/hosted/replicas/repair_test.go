package replicas

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testsize"
)

// No blob may be lost when the servers are replaced, one at a time, by servers with empty disks (P5, P13). Each
// replacement begins as soon as the previous new server is ready.
func TestRepairDuringRollingReplacement(t *testing.T) {
	modes := []struct {
		name      string
		alwaysRun bool // run the five-server case even if long tests are disabled
		stop      func(*node)
	}{
		{"kill", true, func(n *node) { n.kill() }}, // gossip never reports the failure
		{"hang", false, func(n *node) { n.hangs.Store(true); n.stopped.Store(true) }},
		{"SIGTERM", false, func(n *node) { n.kill(); n.announce(member.Gone) }},
		{"drain", false, func(n *node) {
			n.announce(member.Draining)
			if err := n.HandOver(n.f.t.Context()); err != nil {
				n.f.t.Errorf("HandOver of %s = %v; want nil", n.id, err)
			}
			n.kill()
			n.announce(member.Left)
		}},
	}

	for _, mode := range modes {
		for _, c := range []struct {
			servers    int
			startFirst bool
		}{{3, false}, {3, true}, {5, false}} {
			// The five-server cases are the slowest, so by default they run only with the most disruptive failure.
			if c.servers == 5 && !mode.alwaysRun && !testsize.Long() {
				continue
			}

			t.Run(fmt.Sprintf("%s/%+v", mode.name, c), func(t *testing.T) {
				withFarm(t, c.servers, nil, func(_ *testing.T, f *farm) {
					replaceAll(f, c.servers, c.startFirst, mode.stop)
				})
			})
		}
	}
}

func replaceAll(f *farm, servers int, startFirst bool, stop func(*node)) {
	f.node("s1").push(10, 100)

	for i := 1; i <= servers; i++ {
		old := f.node(fmt.Sprint("s", i))
		old.push(2, 100)
		if !startFirst {
			stop(old)
			f.live()[0].push(2, 100)
		}

		next := f.add(fmt.Sprint("new", i))
		f.live()[0].push(2, 100)
		next.awaitReady()
		f.wantHolders("after "+next.id+" became ready", 2, servers+1)
		if startFirst {
			stop(old)
		}
	}

	time.Sleep(repairDelay + 4*settleTime)
	f.wantHolders("after replacing all servers", 3, 3)
}

// A new server takes over a missing server's replicas without waiting for the repair delay.
func TestRepairCopiesToReplacementServerImmediately(t *testing.T) {
	withFarm(t, 5, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(40, 100)
		time.Sleep(settleTime)

		f.node("s2").kill()
		f.add("new").awaitReady()
		f.wantHolders("when the new server is ready", 3, 4)
	})
}

func TestRepairNotTriggeredByRestart(t *testing.T) {
	withFarm(t, 5, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(40, 100)

		for _, n := range f.live() {
			n.kill()
			n.announce(member.Gone)
			time.Sleep(repairDelay / 2)
			if s := f.live()[0].Stats(); s.UnderreplicatedBlobs == 0 || s.AtRiskBlobs != 0 || f.repaired() != 0 {
				t.Fatalf("with %s down: Stats() = %+v, %d repairs; want under-replicated blobs, 0 at risk, 0 repairs",
					n.id, s, f.repaired())
			}

			n.restart().awaitReady()
			if got := f.repaired(); got != 0 { // check now, because the next restart resets a counter
				t.Fatalf("repairs after restarting %s = %d; want 0", n.id, got)
			}
		}

		time.Sleep(settleTime)
		if got := f.repaired(); got != 0 {
			t.Fatalf("repairs after all restarts = %d; want 0", got)
		}

		f.node("s2").kill()
		time.Sleep(repairDelay + settleTime)
		f.wantHolders("after the repair delay expired", 3, 3)
	})
}

// Dropping an unreachable voter from the catalog must not trigger an immediate repair, because the voter may return.
// If a new server has replaced the voter, the repair starts without delay.
func TestRepairDelayedForDroppedVoter(t *testing.T) {
	withFarm(t, 4, nil, func(t *testing.T, f *farm) {
		drop := func(id string) {
			f.node(id).kill()
			time.Sleep(settleTime / 2)
			f.withLock(func() {
				f.listed = slices.DeleteFunc(f.listed, func(other string) bool { return other == id })
			})
			time.Sleep(settleTime)
		}

		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay) // wait until no server counts as recently added

		if drop("s2"); f.repaired() != 0 {
			t.Errorf("%d replicas were repaired before the repair delay expired; want 0", f.repaired())
		}

		f.add("new").awaitReady()
		drop("s3")
		f.wantHolders("after a new server replaced s3", 3, 3)
	})
}

func TestRepairAfterOperatorRemovesServer(t *testing.T) {
	withFarm(t, 4, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay)

		f.node("s2").kill()
		time.Sleep(settleTime / 2)
		f.withLock(func() { f.listed = slices.DeleteFunc(f.listed, func(id string) bool { return id == "s2" }) })
		time.Sleep(settleTime)

		f.node("s2").announce(member.Left)
		time.Sleep(settleTime)
		f.wantHolders("after removing s2", 3, 3)
	})
}

// If a server stops shortly after a new server joins, the new server takes over its replicas without delay.
func TestRepairIsImmediateIfReplacementJoinedEarlier(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay)
		f.add("new").awaitReady()

		f.node("s2").kill()
		time.Sleep(settleTime / 2)
		f.withLock(func() { f.listed = slices.DeleteFunc(f.listed, func(id string) bool { return id == "s2" }) })
		time.Sleep(settleTime)
		f.wantHolders("after the old server stopped", 3, 3)
	})
}

// A blob with only one remaining replica is repaired without waiting for the repair delay (P5).
func TestRepairCopiesLastReplicaImmediately(t *testing.T) {
	withFarm(t, 5, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(40, 100)
		time.Sleep(settleTime)

		f.node("s2").kill()
		f.node("s3").kill()
		time.Sleep(5 * time.Second)
		f.wantHolders("5s after losing two servers", 2, 3)
	})
}

func TestRepairReplacesCorruptReplica(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		d := f.node("s1").push(1, 2*partBytes)

		bad := f.node("s2")
		bad.kill()
		files, _ := filepath.Glob(filepath.Join(bad.dir, "blobs", "*", "*", strings.TrimPrefix(d.String(), "sha256:")))
		if len(files) != 1 {
			t.Fatalf("blob files = %q; want exactly 1", files)
		}
		err := errors.Join(os.Chmod(files[0], 0o600), os.WriteFile(files[0], make([]byte, 2*partBytes), 0o600))
		if err != nil {
			t.Fatal(err)
		}

		bad = bad.restart()
		to, _ := f.member("s3")
		// Keep the reader out of the catalog, because adding a server could move the blob away from s2.
		reader := f.start("reader", t.TempDir())
		_, err = reader.peers.fetch(t.Context(), member.Member{ID: "s2", PeerAddr: "s2"}, d, reader.local, bad.limiter)
		if err == nil || !strings.Contains(err.Error(), "does not match") {
			t.Fatalf("fetch(corrupt replica) = %v; want a digest mismatch", err)
		}

		time.Sleep(settleTime)
		err = errors.Join(f.node("s3").store.Delete(d), bad.peers.send(t.Context(), to, d, false, bad.local))
		if err != nil {
			t.Errorf("sending the repaired replica: %v", err)
		}
	})
}

// A server finds damage that is newer than its last verification when it sends the replica. Otherwise, it would keep
// offering its damaged copy, which would also count as a replica.
func TestSendingFindsNewDamage(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		d := f.node("s1").push(1, 2*partBytes)

		bad := f.node("s2")
		bad.overwrite(d, 2*partBytes)

		reader := f.start("reader", t.TempDir())
		from := member.Member{ID: "s2", PeerAddr: "s2"}
		fetch := func() error {
			_, err := reader.peers.fetch(t.Context(), from, d, reader.local, bad.limiter)
			return err
		}
		if fetch() == nil {
			t.Fatal("fetch(damaged replica) succeeded; want an error")
		}

		time.Sleep(settleTime)
		if err := fetch(); err != nil {
			t.Errorf("fetch after the repair = %v; want nil", err)
		}
	})
}

func TestLostBlobDoesNotBlockReadinessOrDrain(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		last := f.node("s1")
		last.push(1, 100)
		_, lost := randomBlob(100)
		f.link(lost)

		f.node("s2").kill()
		f.node("s3").kill()
		time.Sleep(5 * time.Second)
		s := last.Stats()
		if s.Lost != 1 || s.AtRiskBlobs != 1 || s.UnderreplicatedBlobs != 2 ||
			!last.IsLost(lost) || last.Ready() != nil {
			t.Errorf("Stats() = %+v, Ready() = %v; want 1 blob lost, 1 at risk, 2 under-replicated, and a ready server",
				s, last.Ready())
		}

		f.add("s4").awaitReady()
		f.add("s5").awaitReady()
		last.announce(member.Draining)
		if err := last.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver() with a lost blob = %v; want nil", err)
		}
	})
}

// A new server does not become ready while the only server that has a blob is unresponsive.
func TestServerNotReadyWhileOnlyReplicaIsUnreachable(t *testing.T) {
	withFarm(t, 1, nil, func(t *testing.T, f *farm) {
		d := f.node("s1").push(1, 100)
		f.node("s1").hangs.Store(true)

		next := f.add("s2")
		time.Sleep(20 * time.Second)
		if next.Ready() == nil {
			t.Error("Ready() = nil while the only server with the blob is unresponsive; want an error")
		}

		f.node("s1").hangs.Store(false)
		if !next.awaitReady().hasReplica(d) {
			t.Error("new server became ready before it had fetched the blob")
		}
	})
}

func TestServerNotReadyWithFullDisk(t *testing.T) {
	withFarm(t, 2, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(1, 100)
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }

		full := f.add("full")
		time.Sleep(settleTime)
		if err := full.Ready(); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Ready() with a full disk = %v; want ErrNotStored", err)
		}
	})
}

// RepairRate limits background repairs, but not the transfers from a draining server.
func TestRepairRateLimitDoesNotApplyToDrain(t *testing.T) {
	withFarm(t, 2, func(c *Config) { c.RepairRate = 100 << 10 }, func(t *testing.T, f *farm) {
		f.node("s1").push(4, partBytes)

		began := time.Now()
		f.add("s3").awaitReady()
		if took := time.Since(began); took < 30*time.Second || took > 45*time.Second {
			t.Errorf("repairing 4 MiB at 100 KiB/s took %v; want 30s to 45s", took)
		}

		f.add("s4")
		f.node("s1").announce(member.Draining)
		began = time.Now()
		if err := f.node("s1").HandOver(t.Context()); err != nil || time.Since(began) > time.Second {
			t.Errorf("HandOver() = %v after %v; want nil within 1s", err, time.Since(began))
		}

		f.node("s1").kill()
		f.wantHolders("after the drain", 3, 3)
	})
}

func TestHandOverFailsWithTooFewServers(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		f.node("s2").kill()
		if err := n.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver without blobs = %v; want nil", err)
		}

		n.push(1, 100)
		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); !errors.Is(err, ErrTooFew) {
			t.Errorf("HandOver with one other live server = %v; want ErrTooFew", err)
		}

		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		f.add("full")
		if err := n.HandOver(t.Context()); !errors.Is(err, ErrTooFew) {
			t.Errorf("HandOver to a server with a full disk = %v; want ErrTooFew", err)
		}
	})
}

// A server keeps a surplus replica until all of the blob's assigned servers have stored it. It also keeps replicas
// that belong to a different catalog.
func TestSurplusReplicaKeptUntilAssignedServersHaveBlob(t *testing.T) {
	withFarm(t, 3, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(30, 100)
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		full := f.add("s4")
		time.Sleep(settleTime)
		f.wantHolders("while the new server has no space", 3, 3)

		f.tuneStore = nil
		f.withLock(func() { f.ownerErr = errors.New("another catalog") })
		full.restart().awaitReady()
		time.Sleep(settleTime)
		for _, id := range []string{"s1", "s2", "s3"} {
			if got := f.node(id).Stats().Hosted; got != 30 {
				f.t.Errorf("%s stores %d blobs during a catalog mismatch; want all 30", id, got)
			}
		}

		f.withLock(func() { f.ownerErr = nil })
		time.Sleep(settleTime)
		f.wantHolders("after the catalog mismatch was resolved", 3, 3)
	})
}

// At least one replica must remain if two servers disagree about a blob's placement and each tries to delete its own
// replica because the other has one.
func TestSurplusReplicaRemovalRaceKeepsOneCopy(t *testing.T) {
	withFarm(t, 2, nil, func(t *testing.T, f *farm) {
		for range 50 {
			d, err := f.node("s1").replicate(10)
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)

			errs := make(chan error)
			for i, id := range []string{"s1", "s2"} {
				n := f.node(id)
				go func() { errs <- n.release(t.Context(), []task{{d, n.roster.servers()[1-i : 2-i]}}) }()
			}
			if err := errors.Join(<-errs, <-errs); err != nil || f.holders(d) == 0 {
				t.Fatalf("releasing both replicas at once returned %v and left %d; want no error and at least 1 left",
					err, f.holders(d))
			}
		}

		// Without a competing call, release must give up the replica.
		n := f.node("s1")
		d, err := n.replicate(10)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if err := n.release(t.Context(), []task{{d, n.roster.servers()[1:]}}); err != nil || f.holders(d) != 1 {
			t.Errorf("uncontended release() = %v, leaving %d replicas; want nil, leaving 1", err, f.holders(d))
		}
	})
}

// Idle servers neither recompute their repair plans nor exchange blob lists, however many blobs they store (P10).
func TestIdleTrafficIsBounded(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		n.push(100, 10)
		time.Sleep(settleTime)

		before := f.sent.Load()
		plan := n.plan.Load()
		time.Sleep(time.Minute)
		if sent := f.sent.Load() - before; sent > 3*20<<10 || n.plan.Load() != plan {
			t.Errorf("idle servers sent %d bytes in 1m (plan changed: %t); want at most 60 KiB and an unchanged plan",
				sent, n.plan.Load() != plan)
		}
	})
}

func BenchmarkPlan(b *testing.B) {
	var c content
	var all inventory
	for i := range 100_000 {
		c.digests = append(c.digests, oci.FromBytes(oci.SHA256, fmt.Append(nil, i)))
		all.keys = append(all.keys, keyOf(c.digests[i]))
	}
	slices.Sort(all.keys)

	var servers []*server
	for i := range 3 {
		servers = append(servers, &server{ID: fmt.Sprint(i), isSelf: i == 0, inventory: all})
	}

	for b.Loop() {
		newPlanner(Default("0"), servers, nil, true).plan(c)
	}
}

// A draining server hands over all of its blobs, even if the catalog no longer lists them (P18).
func TestHandOverIncludesBlobsMissingFromCatalog(t *testing.T) {
	withFarm(t, 1, func(c *Config) { c.Grace = 10 * time.Minute }, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, 100)
		f.withLock(func() { f.content = content{index: 1} })
		time.Sleep(11 * time.Minute)

		f.add("s2")
		f.add("s3")
		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); err != nil || f.holders(d) != 3 {
			t.Errorf("HandOver() returned %v and left %d replicas; want no error and 3 replicas", err, f.holders(d))
		}
	})
}
