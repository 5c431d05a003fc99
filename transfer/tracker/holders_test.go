package tracker

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

func digestOf(content any) oci.Digest { return oci.FromBytes(oci.SHA256, fmt.Append(nil, content)) }

func ringOf(ids ...string) *ring.View {
	var members []member.Member
	for _, id := range ids {
		members = append(members, member.Member{ID: id, Egress: true})
	}
	return ring.NewBuilder(64).Update(members)
}

// newTestHolders returns an empty table in which node "a" records which nodes hold each blob. The nodes in gone are
// treated as having left the farm.
func newTestHolders(gone ...string) *holders {
	return newHolders(member.Member{ID: "a"}, func(id string) bool { return slices.Contains(gone, id) })
}

func neverRestarted(id string) (member.Member, bool) { return member.Member{ID: id}, true }

func wantHolders(t *testing.T, h *holders, d oci.Digest, want ...string) {
	t.Helper()
	if got := h.find(d, 10, func(string) bool { return true }); !slices.Equal(got, want) {
		t.Errorf("holders of %s = %q; want %q", d, got, want)
	}
}

func TestHolderTableReplacesEntriesOnFullAnnouncement(t *testing.T) {
	h := newTestHolders()
	view := ringOf("a", "b")
	gone := digestOf("gone")
	kept := digestOf("kept")
	late := digestOf("late")
	part := digestOf("part")

	h.applyAnnouncement(view,
		announcement{node: "b", first: true, last: true, whole: []oci.Digest{gone, kept}, partial: []oci.Digest{part}})
	wantHolders(t, h, gone, "b")
	if len(h.withPartial(part)) == 0 {
		t.Error("no node is recorded for a partial blob that node b announced; want node b")
	}

	h.applyAnnouncement(view, announcement{node: "b", first: true, whole: []oci.Digest{kept}})
	h.applyAnnouncement(view, announcement{node: "b", whole: []oci.Digest{late}})
	h.applyAnnouncement(view, announcement{node: "b", last: true})
	wantHolders(t, h, gone)
	wantHolders(t, h, kept, "b")
	wantHolders(t, h, late, "b")
	if len(h.withPartial(part)) > 0 {
		t.Error("partial blob is still recorded after the node's full announcement omitted it; want it removed")
	}

	h.applyAnnouncement(view, announcement{node: "b", dropped: []oci.Digest{kept}})
	wantHolders(t, h, kept)
}

// A node tracks which members have not yet announced their blobs for the current hash ring, because it must query these
// members directly to locate a blob (P1).
func TestHolderTableTracksMissingAnnouncements(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestHolders()
		view := ringOf("a", "b", "c")
		others := []member.Member{{ID: "b"}, {ID: "c"}}
		check := func(when string, ringsDiffer bool, want ...string) {
			if got := h.unannounced(others, view, ringsDiffer); !slices.Equal(got, want) {
				t.Errorf("%s: members that have not announced their blobs = %q; want %q", when, got, want)
			}
		}

		check("before any announcement", false, "b", "c")

		h.applyAnnouncement(view, announcement{
			node:       "b",
			generation: generation{ring: view.Hash()},
			first:      true,
			last:       true,
		})
		h.applyAnnouncement(view, announcement{
			node:       "c",
			generation: generation{ring: view.Hash() + 1},
			first:      true,
			last:       true,
		})
		check("after node c announced with a different ring", false, "c")

		time.Sleep(timing.Settle)
		check("while the rings still differ", true, "c")
		check("after the settling period", false)

		others[0].BootID = "second"
		others[0].Since = time.Now()
		check("after node b restarted", false, "b")
	})
}

func TestHolderTablePrunesDepartedAndRestartedNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestHolders("left")
		d := digestOf("blob")
		for _, id := range []string{"left", "restarted", "stays"} {
			h.add(d, id)
		}

		time.Sleep(time.Second)
		h.prune(placement{view: ringOf("a", "restarted", "stays")}, func(id string) (member.Member, bool) {
			if id == "restarted" { // this node restarted with an empty cache, so it announces nothing
				return member.Member{ID: id, BootID: "second", Since: time.Now()}, true
			}
			return neverRestarted(id)
		})
		if got := h.byDigest[d]; !slices.Equal(got, []string{"stays"}) || len(h.byNode) != 1 {
			t.Errorf("after pruning, the blob's holders are %q and %d nodes are tracked; want [stays] and 1 node",
				got, len(h.byNode))
		}
	})
}

// After the hash ring changes, a node keeps tracking blobs that other nodes now own. It removes these records once the
// ring is stable.
func TestHolderTablePrunesBlobsOwnedByOtherNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const blobs = 60
		h := newTestHolders()
		before := ringOf("a", "b")
		now := ringOf("a", "b", "c")
		h.prune(placement{view: before}, neverRestarted)
		time.Sleep(timing.Settle)
		for i := range blobs {
			h.add(digestOf(i), "b")
		}

		h.prune(placement{view: now}, neverRestarted)
		for i := range blobs {
			d := digestOf(i)
			wantHolders(t, h, d, "b")
			if got := h.previousOwner(d); got != before.Owner(d) {
				t.Errorf("previousOwner(%s) = %q; want %s", d, got, before.Owner(d))
			}
		}

		time.Sleep(timing.Settle)
		h.prune(placement{view: now}, neverRestarted)
		for i := range blobs {
			d := digestOf(i)
			if _, known := h.byDigest[d]; known != (now.Owner(d) == "a") {
				t.Errorf("blob owned by node %s: tracked = %t; want only node a's blobs tracked", now.Owner(d), known)
			}
		}
	})
}

func TestHolderTableLimitsAndExpiresPartialBlobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestHolders()
		for i := range 2 * maxAnnounced {
			h.addPartial(digestOf(i), "b")
		}
		if got := len(h.byNode["b"].partial); got != maxAnnounced {
			t.Errorf("tracked partial blobs = %d; want %d", got, maxAnnounced)
		}

		time.Sleep(partialTTL + time.Minute)
		h.prune(placement{view: ringOf("a")}, neverRestarted)
		if got := len(h.byNode["b"].partial); got != 0 {
			t.Errorf("tracked partial blobs after partialTTL = %d; want 0", got)
		}
	})
}

// If the last two live nodes that have a blob both ask to evict it, only the first is allowed to do so (P1).
func TestHolderTablePreventsEvictionOfLastCopy(t *testing.T) {
	h := newTestHolders("gone")
	d := digestOf("last copies")
	for _, id := range []string{"b", "c", "gone"} {
		h.add(d, id)
	}
	wantHolders(t, h, d, "b", "c")

	if first, second := h.release(d, "b", false), h.release(d, "c", false); !first || second {
		t.Errorf("node b may evict the blob = %t, then node c may evict it = %t; want true, then false", first, second)
	}
}

// A sample has a bounded size and no duplicates, and includes recent holders as well as old ones (P14).
func TestHoldersSampleIsBoundedAndRandom(t *testing.T) {
	const count = 200
	h := newHolders(member.Member{ID: "a"}, func(string) bool { return false })
	d := oci.FromBytes(oci.SHA256, nil)
	for i := range count {
		h.add(d, strconv.Itoa(i))
	}

	seen := map[string]bool{}
	for range 100 {
		examined := 0
		sample := h.sample(d, func(string) bool { examined++; return true })
		slices.Sort(sample)
		if distinct := len(slices.Compact(sample)); distinct != 64 || examined != 64 {
			t.Fatalf("sample() examined %d holders and returned %d distinct ones; want 64 of each", examined, distinct)
		}
		for _, id := range sample {
			seen[id] = true
		}
	}

	if len(seen) != count {
		t.Errorf("100 samples included %d holders; want all %d", len(seen), count)
	}
}
