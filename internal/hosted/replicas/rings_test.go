package replicas

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

// seeAlso makes the node use a ring of all members of the farm, and further ones.
func (n *node) seeAlso(further ...member.Member) {
	f, key := n.farm, fmt.Sprint(further)
	f.mu.Lock()
	for _, id := range f.members {
		further = append(further, member.Member{ID: id, Egress: true})
	}
	if f.views[key] == nil {
		f.views[key] = ring.NewBuilder(testPartitions).Update(further)
	}
	f.mu.Unlock()
	n.see(key)
}

// received returns the number of copies that nodes have received from others.
func (f *farm) received() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.stored)
}

// putMany stores 24 hosted blobs, each on the nodes that where returns.
func (f *farm) putMany(where func(oci.Digest) []*node) (blobs []oci.Digest) {
	for i := range uint64(24) {
		raw := data(i, 100)
		blobs = append(blobs, f.put(raw, where(oci.FromBytes(oci.SHA256, raw))...))
	}
	return blobs
}

// Node a has the only copies. Mallory tells it something else than the other nodes, and stores nothing.
func TestRepairsGoOnWhileAMemberMakesTheRingsDiffer(t *testing.T) {
	active := []member.Member{{ID: "mallory", Egress: true}}
	for name, announced := range map[string]func(to string) []member.Member{
		"another zone for each node": func(to string) []member.Member { return []member.Member{{ID: "mallory", Zone: to}} },
		"egress only for a":          func(to string) []member.Member { return []member.Member{{ID: "mallory", Egress: to == "a"}} },
		// A member that joins, drains or is unknown is not in the ring.
		"active only for a":    func(to string) []member.Member { return map[string][]member.Member{"a": active}[to] },
		"active for all but a": func(to string) []member.Member { return map[bool][]member.Member{true: active}[to != "a"] },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, nil)
				all := f.build("a", "b", "c", "d", "e", "f")
				f.open("mallory", tempDir(t)).impersonate()
				f.distrust("mallory")
				for id, n := range all {
					n.seeAlso(announced(id)...)
				}
				blobs := f.putMany(func(oci.Digest) []*node { return []*node{all["a"]} })
				time.Sleep(5 * time.Minute)
				for _, d := range blobs {
					if got := f.holders(d); len(got) < 2 { // mallory may be the third
						t.Fatalf("%s is on %v; want at least two real copies", d, got)
					}
					for _, id := range all["a"].View().Replicas(d, 3, nil) {
						// The node may have demoted the copy since, because its own ring names others.
						if _, err := f.node(id).store.Stat(d); err != nil && id != "mallory" {
							t.Fatalf("%s is on %v; want it sent to %s too", d, f.holders(d), id)
						}
					}
				}

				time.Sleep(10 * time.Minute)
				settled := f.received()
				time.Sleep(20 * time.Minute)
				if got := f.received(); got != settled || got > 4*len(blobs) {
					t.Errorf("%d copies were sent, and %d by 20 minutes later; want at most 4 for each blob, and then none", settled, got)
				}

				for _, n := range all {
					n.see()
				}
				time.Sleep(10 * time.Minute)
				for _, d := range blobs {
					if got, want := f.holders(d), sortedIDs(f.replicaNodes(d)); !slices.Equal(got, want) {
						t.Errorf("without mallory, %s is on %v; want %v", d, got, want)
					}
				}
			})
		})
	}
}

func TestRepairsGoOnWhileAMemberChangesTheRingEverySecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.Copies = 4 }, nil)
		all := f.build("a", "b", "c")
		f.distrust("mallory")
		time.Sleep(checkEvery / 2) // the ring changes between two checks
		d := f.put(data(1, 100), all["a"])
		for i := range 180 {
			for id, n := range all {
				n.seeAlso(member.Member{ID: "mallory", Zone: fmt.Sprint(id, i%2)})
			}
			time.Sleep(checkEvery)
		}
		if got := f.holders(d); len(got) != 3 {
			t.Errorf("the blob is on %v; want it on a, b and c", got)
		}
	})
}

// Only the ring of d lacks d. The replica nodes of that ring get the blob, but use another ring.
func TestNoCopyIsDemotedWhileTheRingsDiffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "d")
		surplus := all["d"]
		surplus.see("a", "b", "c")
		d := f.put(data(1, 100), surplus)
		time.Sleep(time.Hour)
		if got := f.holders(d); len(got) != 4 {
			t.Errorf("while the rings differ, the blob is on %v; want it on all nodes", got)
		}
		f.setRing("a", "b", "c")
		time.Sleep(5 * time.Minute)
		if surplus.has(d) {
			t.Error("d keeps its copy although the rings are equal")
		}
	})
}

// After its restart, each node knows only two others for most of a minute.
func TestARollingRestartMovesNoCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		ids := []string{"a", "b", "c", "d", "e", "f"}
		all := f.build(ids...)
		f.putMany(f.replicaNodes)
		for i, id := range slices.Concat(ids, ids) {
			all[id].stop()
			all[id] = f.open(id, all[id].dir)
			all[id].see(id, ids[(i+1)%len(ids)], ids[(i+2)%len(ids)])
			all[id].repair()
			time.Sleep(50 * time.Second)
			all[id].see()
			time.Sleep(20 * time.Second)
		}
		if n := f.received(); n != 0 {
			t.Errorf("%d copies were sent; want 0", n)
		}
	})
}

// The nodes learn of the new one over several minutes.
func TestASlowJoinSendsCopiesOnlyToTheirNewReplicaNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		ids := []string{"a", "b", "c", "d", "e"}
		all := f.build(ids...)
		blobs := f.putMany(f.replicaNodes)
		for _, n := range all {
			n.see(ids...)
		}
		f.setRing(append(ids, "new")...)
		want := 0
		for _, d := range blobs {
			want += len(slices.DeleteFunc(f.replicaNodes(d), func(n *node) bool { return n != nil && n.has(d) }))
		}
		f.open("new", tempDir(t)).repair()
		for _, id := range ids {
			time.Sleep(2 * time.Minute)
			all[id].see()
		}
		time.Sleep(10 * time.Minute)
		if got := f.received(); got != want {
			t.Errorf("%d copies were sent; want %d", got, want)
		}
	})
}

func TestANodeOfAnotherCatalogGetsNoRepairs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		a := f.build("a")["a"]
		f.catalog = &testCatalog{id: "another"}
		f.build("b")
		f.setRing("a", "b")
		d := f.put(data(1, 100), a)
		time.Sleep(time.Hour)
		if got := f.holders(d); !slices.Equal(got, []string{"a"}) {
			t.Errorf("the blob is on %v; want only a", got)
		}
	})
}
