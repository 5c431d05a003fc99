package replicas

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// misplaced stores a blob only on the nodes of a farm on which it does not belong.
func misplaced(f *farm, all map[string]*node, raw []byte) (d oci.Digest, replicas, others []*node) {
	d = oci.FromBytes(oci.SHA256, raw)
	replicas = f.replicaNodes(d)
	for _, c := range all {
		if !slices.Contains(replicas, c) {
			others = append(others, c)
		}
	}
	f.put(raw, others...)
	return d, replicas, others
}

func TestAMisplacedCopyIsDemotedOnceOthersHaveTheBlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d", "e")
		d, replicas, others := misplaced(f, all, data(1, 1000))
		time.Sleep(2 * time.Second)
		if n := others[0].Stats().Misplaced; n != 1 {
			t.Errorf("Stats().Misplaced = %d; want 1", n)
		}
		time.Sleep(4 * time.Minute)
		if n := others[0].Stats().Misplaced; n != 0 {
			t.Errorf("Stats().Misplaced = %d in the end; want 0", n)
		}
		if got := holders(values(all), d); !slices.Equal(got, sortedIDs(replicas)) {
			t.Errorf("the blob is on %v; want %v", got, sortedIDs(replicas))
		}
		if _, err := others[0].store.Stat(d); err != nil {
			t.Errorf("Stat = %v; want it cached still", err)
		}
	})
}

func TestAMisplacedCopyStaysWhileAReplicaNodeDoesNotAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d", "e")
		d, replicas, others := misplaced(f, all, data(1, 1000))
		replicas[2].disconnect() // it is up, as far as anybody knows
		time.Sleep(20 * time.Minute)
		if got := len(holders(values(all), d)); got != 4 {
			t.Errorf("the blob is on %d nodes; want 4", got)
		}
		replicas[2].serve(nil)
		time.Sleep(6 * time.Minute)
		if got := holders(values(all), d); !slices.Equal(got, sortedIDs(replicas)) || others[0].local.hosted(d) {
			t.Errorf("the blob is on %v; want %v", got, sortedIDs(replicas))
		}
	})
}

// The farm has started again with an empty catalog. The replica nodes are new hosts, whose garbage collection would delete the blob.
func TestAMisplacedCopyStaysWhileItBelongsToAnotherCatalog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		f.catalog.foreign.Store(true)
		all := f.build("a", "b", "c", "d", "e")
		d, replicas, _ := misplaced(f, all, data(1, 1000))
		time.Sleep(20 * time.Minute)
		if got := holders(values(all), d); len(got) != len(all) {
			t.Errorf("the blob is on %v; want it on all nodes", got)
		}
		f.catalog.foreign.Store(false)
		time.Sleep(6 * time.Minute)
		if got := holders(values(all), d); !slices.Equal(got, sortedIDs(replicas)) {
			t.Errorf("after the recovery the blob is on %v; want %v", got, sortedIDs(replicas))
		}
	})
}

// A replica node may have lost a blob since it was compared with.
func TestACopyIsDemotedOnlyWhenReplicaNodesConfirmTheirs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 4, nil, nil)
		raw := data(1, 1000)
		d := f.put(raw, f.nodes...)
		order := f.order(d)
		misplaced, r := order[3], order[3].repairer
		for _, node := range order[:3] {
			node.repairer.updateLayout()
		}
		time.Sleep(time.Hour) // the last use is long ago
		l := misplaced.compareAll()
		if err := order[1].store.Delete(d); err != nil {
			t.Fatal(err)
		}
		if r.demoteMisplaced(t.Context(), l) || !misplaced.has(d) {
			t.Error("the blob was demoted although a replica node has lost it")
		}
		time.Sleep(6 * r.cfg.CompareEvery) // the replica nodes that have it come first
		r.plan(l)
		r.repairUntil(t.Context(), l, time.Now().Add(replanEvery))
		if !order[1].has(d) {
			t.Error("the replica node did not get the blob back")
		}
		if !r.demoteMisplaced(t.Context(), l) || misplaced.has(d) {
			t.Error("the blob was not demoted after all replica nodes had it")
		}
	})
}

// Two nodes that each rely on the other keeping a blob must not both let it go: who has promised keeps it for a while.
func TestAnOfferedBlobIsNotDemotedSoonAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		d := f.put(data(1, 1000), all["a"])
		time.Sleep(time.Hour)
		have, err := all["b"].peers.offer(t.Context(), member.Member{ID: "a", PeerAddr: "a"}, []oci.Digest{d})
		if err != nil || !have[d] {
			t.Fatalf("offer = %v, %v; want it there", have, err)
		}
		_ = all["a"].local.demote(d, time.Now().Add(-all["a"].cfg.CompareEvery))
		if !all["a"].local.hosted(d) {
			t.Error("unmarked right after a promise")
		}
		time.Sleep(all["a"].cfg.CompareEvery + time.Second)
		_ = all["a"].local.demote(d, time.Now().Add(-all["a"].cfg.CompareEvery))
		if all["a"].local.hosted(d) {
			t.Error("not unmarked a while after the promise")
		}
	})
}
