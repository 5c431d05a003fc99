package replicas

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestCopiesOfALostNodeAreReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d", "e")
		var blobs []oci.Digest
		for i := range uint64(24) {
			raw := data(i, 1000)
			d := oci.FromBytes(oci.SHA256, raw)
			blobs = append(blobs, f.put(raw, f.replicaNodes(d)...))
		}
		time.Sleep(5 * time.Minute)
		if n, _ := f.callsOf("Offer"); n != 0 {
			t.Errorf("%d offers in a farm in which nothing is missing; want 0", n)
		}
		all["b"].stop()
		delete(all, "b")
		time.Sleep(10 * time.Second)
		if n := belowCopies(all); n == 0 {
			t.Error("no blob is below its copies while a node is down")
		}
		f.setRing("a", "c", "d", "e")
		time.Sleep(30 * time.Second)
		for _, d := range blobs {
			if got, want := holders(values(all), d), sortedIDs(f.replicaNodes(d)); !slices.Equal(got, want) {
				t.Errorf("%s is on %v; want %v", d, got, want)
			}
		}
		time.Sleep(3 * time.Minute)
		if n := belowCopies(all); n != 0 {
			t.Errorf("%d blobs are below their copies in the end; want 0", n)
		}
	})
}

func belowCopies(all map[string]*node) (n int) {
	for _, c := range all {
		n += c.Stats().BelowCopies
	}
	return n
}

func TestBlobsMoveToTheirNewReplicaNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d")
		var blobs []oci.Digest
		for i := range uint64(24) {
			raw := data(i, 1000)
			blobs = append(blobs, f.put(raw, f.replicaNodes(oci.FromBytes(oci.SHA256, raw))...))
		}
		for _, id := range []string{"e", "f", "g"} {
			all[id] = f.open(id, tempDir(t))
			all[id].repair()
		}
		f.setRing("a", "b", "c", "d", "e", "f", "g")
		time.Sleep(6 * time.Minute)
		for _, d := range blobs {
			if got, want := holders(values(all), d), sortedIDs(f.replicaNodes(d)); !slices.Equal(got, want) {
				t.Errorf("%s is on %v; want %v", d, got, want)
			}
		}
	})
}

func TestANodeThatComesBackGetsWhatItMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d")
		var blobs []oci.Digest
		all["b"].stop()
		for i := range uint64(16) { // pushed while b is down: another one stands in
			raw := data(i, 1000)
			d := oci.FromBytes(oci.SHA256, raw)
			for _, n := range all["a"].Replicator.replicas(d, 3) {
				f.put(raw, all[n.ID])
			}
			blobs = append(blobs, d)
		}
		time.Sleep(4 * time.Minute)
		for _, d := range blobs {
			if n := len(holders([]*node{all["a"], all["c"], all["d"]}, d)); n != 3 {
				t.Errorf("%s is on %d nodes while b is down; want 3", d, n)
			}
		}
		all["b"] = all["b"].restart()
		time.Sleep(4 * time.Minute)
		for _, d := range blobs {
			if got, want := holders(values(all), d), sortedIDs(f.replicaNodes(d)); !slices.Equal(got, want) {
				t.Errorf("%s is on %v; want %v", d, got, want)
			}
		}
	})
}

// compareAll has a node that runs no repairs compare with all others, and returns its layout.
func (n *node) compareAll() *layout {
	n.farm.t.Helper()
	for range 2 { // the first comparison comes after a random time
		l, _ := n.repairer.updateLayout()
		n.repairer.compareDue(n.farm.t.Context(), l)
		time.Sleep(firstCompare)
	}
	l, _ := n.repairer.updateLayout()
	n.repairer.compareDue(n.farm.t.Context(), l)
	for id, p := range n.repairer.peers {
		if !p.compared {
			n.farm.t.Fatalf("%s has not compared with %s", n.id, id)
		}
	}
	return l
}

func TestBlobsWithTheFewestCopiesAreRepairedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 3, nil, nil)
		n := f.nodes[0]
		alone := make(map[oci.Digest]bool)
		for i := range uint64(20) {
			if raw := data(i, 1000); i%2 == 0 {
				f.put(raw, f.nodes[0], f.nodes[1])
			} else {
				alone[f.put(raw, f.nodes[0])] = true
			}
		}
		for _, other := range f.nodes[1:] {
			other.repairer.updateLayout() // so that they can answer
		}
		l := n.compareAll()
		time.Sleep(2 * n.cfg.CompareEvery) // the other node that has a blob may have to send it
		n.repairer.plan(l)
		if len(n.repairer.queue) != 30 {
			t.Fatalf("%d repairs are planned; want 30", len(n.repairer.queue))
		}
		for i, job := range n.repairer.queue {
			if first := i < 20; alone[job.blob.digest] != first {
				t.Errorf("repair %d is of a blob with %d copies; want those with one copy first", i, job.copies)
			}
		}
	})
}

func TestRepairRespectsItsRateLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rate, total = 1 << 20, 40 << 20
		f := newFarm(t, 0, func(c *Config) { c.RepairRate = rate }, nil)
		all := f.build("a", "b")
		f.mu.Lock()
		begin := time.Now()
		f.mu.Unlock()
		for i := range uint64(20) {
			f.put(data(i, total/20), all["a"])
		}
		for all["b"].Stats().Received < 20 {
			if s := all["a"].Stats(); s.BelowCopies == 0 && s.Repaired == 0 && time.Since(begin) > firstCompare+2*time.Second {
				t.Fatal("no blob is below its copies while they are sent")
			}
			time.Sleep(time.Second)
			if time.Since(begin) > 2*total/rate*time.Second {
				t.Fatalf("%d of 20 blobs after %v", all["b"].Stats().Received, time.Since(begin))
			}
		}
		if took := time.Since(begin); took < (total/rate-2)*time.Second {
			t.Errorf("%d bytes were sent in %v; want at least %d seconds", total, took, total/rate-2)
		}
		time.Sleep(2 * time.Second)
		if s := all["a"].Stats(); s.Repaired != 20 || s.RepairedBytes != total || s.Repairing != 0 {
			t.Errorf("Stats() = %+v; want 20 repaired, %d bytes", s, total)
		}
	})
}

func TestASlowRepairDoesNotDelayAHandOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rate = 64 << 10
		f := newFarm(t, 0, func(c *Config) { c.RepairRate = rate }, nil)
		all := f.build("a", "b")
		f.put(data(1, 60*rate), all["a"])
		for all["a"].Stats().Repairing == 0 {
			time.Sleep(time.Second)
		}
		synctest.Wait()
		began := time.Now()
		if left, err := all["a"].handOver(t.Context()); left != 0 || time.Since(began) > 5*time.Second {
			t.Errorf("HandOver() = %d, %v after %v; want 0 within 5 s", left, err, time.Since(began))
		}
		if got := all["a"].repairer.pace.Limit(); got != rate {
			t.Errorf("rate of repairs afterwards = %v; want %d", got, rate)
		}
	})
}

func TestARepairThatFindsTheReceiverBusyIsRepeatedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		fromAnother := incomingBlob{digest: f.put(data(1, 100), all["a"])}
		limit := all["b"].receiver.limit
		limit.begin(fromAnother)
		time.Sleep(firstCompare + replanEvery)
		if s := all["a"].Stats(); s.BelowCopies != 1 {
			t.Fatalf("Stats() = %+v while the receiver is busy; want a missing copy", s)
		}
		limit.end(fromAnother)
		time.Sleep(3 * replanEvery)
		if s := all["a"].Stats(); s.BelowCopies != 0 || s.Repaired != 1 {
			t.Errorf("Stats() = %+v; want the copy repaired", s)
		}
	})
}

func TestMissingCopiesAreCountedWithoutRepair(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.noRepair = true }, nil)
		all := f.build("a", "b")
		f.put(data(1, 100), all["a"])
		time.Sleep(5 * time.Minute)
		if s := all["b"].Stats(); s.Hosted != 0 || all["a"].Stats().BelowCopies != 1 {
			t.Errorf("Stats() = %+v, %+v; want nothing sent, and that told", all["a"].Stats(), s)
		}
	})
}

func TestEachMissingCopyIsSentByOneNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		for i := range uint64(20) {
			f.put(data(i, 10_000), all["a"], all["b"])
		}
		time.Sleep(10 * time.Minute)
		if s := all["c"].Stats(); s.Received != 20 || s.Refused != 0 {
			t.Errorf("Stats() = %+v; want 20 received, none refused", s)
		}
		if sent := all["a"].Stats().Repaired + all["b"].Stats().Repaired; sent != 20 {
			t.Errorf("%d copies sent; want 20", sent)
		}
	})
}

func TestAnIdleFarmSendsLittle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		for i := range uint64(30) {
			f.put(data(i, 100), all["a"], all["b"], all["c"])
		}
		time.Sleep(5 * time.Minute)
		n, bytes := f.callsOf("Compare")
		time.Sleep(100 * time.Minute)
		n2, bytes2 := f.callsOf("Compare")
		if n, bytes = n2-n, bytes2-bytes; n < 540 || n > 670 || bytes/n > 64 {
			t.Errorf("%d messages of %d bytes in 100 minutes; want about 600, each below 64 bytes", n, bytes/n)
		}
		if n, _ := f.callsOf("Offer"); n != 0 {
			t.Errorf("%d offers; want 0", n)
		}
	})
}

func TestComparisonsAreLimitedInLargeFarms(t *testing.T) {
	r := &repairer{cfg: Default("a")}
	var calls float64
	for _, peers := range []int{2, 16, 100, 1000} {
		var all time.Duration
		for range 1000 {
			all += r.compareInterval(peers)
		}
		calls = float64(peers) * float64(time.Hour) / (float64(all) / 1000)
		if calls > 17*60 {
			t.Errorf("%.0f comparisons an hour with %d peers; want at most 16 a minute", calls, peers)
		}
	}
}

func TestUnlinkedBlobsAreNotRepaired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		time.Sleep(time.Hour)
		old := f.put(data(1, 100), all["a"])
		f.catalog.setLinked(old, false)
		for _, c := range all {
			c.see("a") // nothing is mended
		}
		time.Sleep(2 * time.Hour)
		for _, c := range all {
			c.see("a", "b", "c")
		}
		kept := f.put(data(2, 100), all["a"])
		young := f.put(data(3, 100), all["a"])
		f.catalog.setLinked(young, false)
		time.Sleep(5 * time.Minute)
		for d, want := range map[oci.Digest]int{old: 1, kept: 3, young: 3} {
			if got := holders(values(all), d); len(got) != want {
				t.Errorf("%s is on %v; want %d nodes", d, got, want)
			}
		}
		if n := belowCopies(all); n != 0 {
			t.Errorf("%d blobs below their copies; want 0", n)
		}
		f.catalog.setSilent(true)
		time.Sleep(20 * time.Minute)
		if got := holders(values(all), old); len(got) != 3 {
			t.Errorf("%s is on %v while the catalog is silent; want 3 nodes", old, got)
		}
	})
}

func TestOtherNodesStandInWhenTooFewReplicasAreLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d", "e")
		raw := data(1, 1000)
		d := oci.FromBytes(oci.SHA256, raw)
		replicas := f.replicaNodes(d)
		f.put(raw, replicas...)
		time.Sleep(2 * time.Minute)
		replicas[0].stop()
		delete(all, replicas[0].id)
		time.Sleep(5 * time.Minute)
		if got := holders(values(all), d); len(got) != 2 {
			t.Errorf("with one of three replicas down, %s is on %v; want it where it was", d, got)
		}
		replicas[1].stop()
		delete(all, replicas[1].id)
		time.Sleep(5 * time.Minute)
		if got := holders(values(all), d); len(got) != 3 {
			t.Errorf("with two of three replicas down for minutes, %s is on %v; want 3 nodes", d, got)
		}
	})
}
