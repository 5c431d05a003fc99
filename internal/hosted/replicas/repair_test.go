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

// Each server is replaced by one with an empty disk as soon as the last new one is ready. Nothing is lost (P5, P13).
func TestAllServersCanBeReplaced(t *testing.T) {
	stops := map[string]func(*node){
		"kill":    func(n *node) { n.kill() }, // gossip never notices
		"hang":    func(n *node) { n.hangs.Store(true); n.stopped.Store(true) },
		"SIGTERM": func(n *node) { n.kill(); n.announce(member.Gone) },
		"drain": func(n *node) {
			n.announce(member.Draining)
			if err := n.HandOver(n.f.t.Context()); err != nil {
				n.f.t.Errorf("HandOver of %s = %v; want nil", n.id, err)
			}
			n.kill()
			n.announce(member.Left)
		},
	}
	for name, stop := range stops {
		for _, c := range []struct {
			servers    int
			startFirst bool
		}{{3, false}, {3, true}, {5, false}} {
			// Five servers cost most, so by default they meet only the hardest way to stop.
			if c.servers == 5 && name != "kill" && !testsize.Long() {
				continue
			}
			t.Run(fmt.Sprintf("%s/%+v", name, c), func(t *testing.T) {
				inFarm(t, c.servers, nil, func(_ *testing.T, f *farm) { replaceAll(f, c.servers, c.startFirst, stop) })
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
		f.wantHolders("when "+next.id+" is ready, and one more server may go", 2, servers+1)
		if startFirst {
			stop(old)
		}
	}
	time.Sleep(repairDelay + 4*settleTime)
	f.wantHolders("in the end", 3, 3)
}

func TestANewServerTakesThePlaceOfAMissingOneAtOnce(t *testing.T) {
	inFarm(t, 5, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(40, 100)
		time.Sleep(settleTime)
		f.node("s2").kill()
		f.add("new").awaitReady()
		f.wantHolders("when the new server is ready", 3, 4)
	})
}

func TestARestartMovesNoBlobs(t *testing.T) {
	inFarm(t, 5, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(40, 100)
		for _, n := range f.live() {
			n.kill()
			n.announce(member.Gone)
			time.Sleep(repairDelay / 2)
			if s := f.live()[0].Stats(); s.UnderreplicatedBlobs == 0 || s.AtRiskBlobs != 0 || f.repaired() != 0 {
				t.Fatalf("while %s is down: %+v, %d repairs; want blobs below their copies, none at risk, no repair",
					n.id, s, f.repaired())
			}
			n.restart().awaitReady()
		}
		f.node("s2").kill()
		time.Sleep(repairDelay + settleTime)
		f.wantHolders("after a server has been missing for long", 3, 3)
	})
}

// The catalog drops a missing voter within seconds when another server can vote instead.
func TestAServerThatTheCatalogHasDroppedKeepsItsPlaceUntilItIsReplaced(t *testing.T) {
	inFarm(t, 4, nil, func(t *testing.T, f *farm) {
		drop := func(id string) {
			f.node(id).kill()
			time.Sleep(settleTime / 2)
			f.change(func() { f.listed = slices.DeleteFunc(f.listed, func(other string) bool { return other == id }) })
			time.Sleep(settleTime)
		}
		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay) // no server is new any more
		if drop("s2"); f.repaired() != 0 {
			t.Errorf("%d replicas were repaired; want none, because the server may come back", f.repaired())
		}
		f.add("new").awaitReady()
		drop("s3")
		f.wantHolders("after an old server has made way for a new one", 3, 3)
	})
}

func TestAServerThatAnOperatorRemovesLosesItsPlace(t *testing.T) {
	inFarm(t, 4, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay)
		f.node("s2").kill()
		time.Sleep(settleTime / 2)
		f.change(func() { f.listed = slices.DeleteFunc(f.listed, func(id string) bool { return id == "s2" }) })
		time.Sleep(settleTime)
		f.node("s2").announce(member.Left)
		time.Sleep(settleTime)
		f.wantHolders("after the removal", 3, 3)
	})
}

func TestANewServerTakesThePlaceOfOneThatGoesAfterIt(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(20, 100)
		time.Sleep(Default("").RepairDelay)
		f.add("new").awaitReady()
		f.node("s2").kill()
		time.Sleep(settleTime / 2)
		f.change(func() { f.listed = slices.DeleteFunc(f.listed, func(id string) bool { return id == "s2" }) })
		time.Sleep(settleTime)
		f.wantHolders("after the old server has gone", 3, 3)
	})
}

// P5.
func TestABlobWithOneLiveReplicaIsRepairedAtOnce(t *testing.T) {
	inFarm(t, 5, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(40, 100)
		time.Sleep(settleTime)
		f.node("s2").kill()
		f.node("s3").kill()
		time.Sleep(5 * time.Second)
		f.wantHolders("five seconds after the loss of two servers", 2, 3)
	})
}

func TestACorruptReplicaIsRepaired(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		d := f.node("s1").push(1, 2*partBytes)
		bad := f.node("s2")
		bad.kill()
		files, _ := filepath.Glob(filepath.Join(bad.dir, "blobs", "*", "*", strings.TrimPrefix(d.String(), "sha256:")))
		if len(files) != 1 {
			t.Fatalf("files of the blob: %q; want one", files)
		}
		if err := errors.Join(os.Chmod(files[0], 0o600),
			os.WriteFile(files[0], make([]byte, 2*partBytes), 0o600)); err != nil {
			t.Fatal(err)
		}
		bad = bad.restart()
		to, _ := f.member("s3")
		reader := f.start("reader", t.TempDir()) // the catalog must not list it, or the blob may no longer belong on s2
		if _, err := reader.peers.fetch(t.Context(), member.Member{ID: "s2", PeerAddr: "s2"}, d, reader.local,
			bad.limiter); err == nil {
			t.Fatal("fetch of a corrupt replica = nil; want an error")
		}
		time.Sleep(settleTime)
		if err := errors.Join(f.node("s3").store.Delete(d), bad.peers.send(t.Context(), to, d, bad.local)); err != nil {
			t.Errorf("send from the server that had the corrupt replica = %v; want nil", err)
		}
	})
}

func TestALostBlobIsReportedAndBlocksNothing(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		last := f.node("s1")
		last.push(1, 100)
		_, lost := randomBlob(100)
		f.link(lost)
		f.node("s2").kill()
		f.node("s3").kill()
		time.Sleep(5 * time.Second)
		if s := last.Stats(); s.Lost != 1 ||
			s.AtRiskBlobs != 1 || s.UnderreplicatedBlobs != 2 || !last.IsLost(lost) || last.Ready() != nil {
			t.Errorf("Stats = %+v, Ready = %v; want one blob lost, one at risk, and a server that stays ready",
				s, last.Ready())
		}
		f.add("s4").awaitReady()
		f.add("s5").awaitReady()
		last.announce(member.Draining)
		if err := last.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver = %v; want nil", err)
		}
	})
}

func TestANewServerWaitsForTheOnlyHolderWhileThatIsSlow(t *testing.T) {
	inFarm(t, 1, nil, func(t *testing.T, f *farm) {
		d := f.node("s1").push(1, 100)
		f.node("s1").hangs.Store(true)
		next := f.add("s2")
		time.Sleep(20 * time.Second)
		if next.Ready() == nil {
			t.Error("Ready while the only holder does not answer = nil; want an error")
		}
		f.node("s1").hangs.Store(false)
		if !next.awaitReady().keeps(d) {
			t.Error("the new server is ready without the blob")
		}
	})
}

func TestAServerWithAFullDiskIsNotReadyAndSaysWhy(t *testing.T) {
	inFarm(t, 2, nil, func(t *testing.T, f *farm) {
		f.node("s1").push(1, 100)
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		full := f.add("full")
		time.Sleep(settleTime)
		if err := full.Ready(); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Ready = %v; want ErrNotStored", err)
		}
	})
}

func TestRepairsKeepToTheirRateAndDrainsDoNot(t *testing.T) {
	inFarm(t, 2, func(c *Config) { c.RepairRate = 100 << 10 }, func(t *testing.T, f *farm) {
		f.node("s1").push(4, partBytes)
		began := time.Now()
		f.add("s3").awaitReady()
		if took := time.Since(began); took < 30*time.Second || took > 45*time.Second {
			t.Errorf("the repair of 4 MiB at 100 KiB/s took %v; want 30 to 45 s", took)
		}
		f.add("s4")
		f.node("s1").announce(member.Draining)
		began = time.Now()
		if err := f.node("s1").HandOver(t.Context()); err != nil || time.Since(began) > time.Second {
			t.Errorf("HandOver = %v after %v; want nil at once", err, time.Since(began))
		}
		f.node("s1").kill()
		f.wantHolders("after the drain", 3, 3)
	})
}

func TestADrainFailsWhenTooFewServersAreLeft(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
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

func TestASurplusReplicaStaysUntilItsServersHaveTheBlob(t *testing.T) {
	inFarm(t, 3, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(30, 100)
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		full := f.add("s4")
		time.Sleep(settleTime)
		f.wantHolders("while the new server has no space", 3, 3)

		f.tuneStore = nil
		f.change(func() { f.ownerErr = errors.New("another catalog") })
		full.restart().awaitReady()
		time.Sleep(settleTime)
		for _, id := range []string{"s1", "s2", "s3"} {
			if got := f.node(id).Stats().Hosted; got != 30 {
				f.t.Errorf("%s keeps %d blobs of another catalog; want all 30", id, got)
			}
		}
		f.change(func() { f.ownerErr = nil })
		time.Sleep(settleTime)
		f.wantHolders("in the end", 3, 3)
	})
}

// Two servers disagree about the placement, and each has planned to rely on the other.
func TestTwoServersNeverReleaseABlobToEachOther(t *testing.T) {
	inFarm(t, 2, nil, func(t *testing.T, f *farm) {
		for range 50 {
			d, _ := f.node("s1").replicate(10)
			time.Sleep(time.Second)
			errs := make(chan error)
			for i, id := range []string{"s1", "s2"} {
				n := f.node(id)
				go func() { errs <- n.release(t.Context(), []task{{d, n.roster.servers()[1-i : 2-i]}}) }()
			}
			if err := errors.Join(<-errs, <-errs); err != nil || f.holders(d) == 0 {
				t.Fatalf("release = %v, and %d replicas are left; want at least one", err, f.holders(d))
			}
		}
	})
}

// An idle farm makes no plans and sends no lists, however many blobs it has (P10).
func TestAnIdleFarmSendsLittle(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		n.push(100, 10)
		time.Sleep(settleTime)
		before, plan := f.sent.Load(), n.plan.Load()
		time.Sleep(time.Minute)
		if sent := f.sent.Load() - before; sent > 3*20<<10 || n.plan.Load() != plan {
			t.Errorf("in a minute the servers sent %d bytes; new plan: %t; want at most 20 KiB each, and none",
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
		servers = append(servers, &server{Member: member.Member{ID: fmt.Sprint(i)}, isSelf: i == 0, inventory: all})
	}
	for b.Loop() {
		newPlanner(Default("0"), servers, nil, true).plan(c)
	}
}

// P18.
func TestAServerWithoutItsCatalogHandsOverAllBlobs(t *testing.T) {
	inFarm(t, 1, func(c *Config) { c.Grace = 10 * time.Minute }, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, 100)
		f.change(func() { f.content = content{index: 1} })
		time.Sleep(11 * time.Minute)
		f.add("s2")
		f.add("s3")
		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); err != nil || f.holders(d) != 3 {
			t.Errorf("HandOver = %v, and %d servers have the blob; want nil and 3", err, f.holders(d))
		}
	})
}
