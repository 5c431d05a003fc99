package ring_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/buraksezer/consistent"
	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/testsize"
)

// newMembers returns n members, spread over three zones, that can all reach the upstream.
func newMembers(n int) []member.Member {
	members := make([]member.Member, n)
	for i := range members {
		members[i] = member.Member{ID: fmt.Sprintf("node-%04d", i), Zone: fmt.Sprintf("zone-%d", i%3), Egress: true}
	}
	return members
}

func digest(i int) oci.Digest { return oci.FromBytes("sha256", fmt.Appendf(nil, "blob %d", i)) }

// owners returns the owner of each partition.
func owners(v *ring.View) []string {
	all := make([]string, v.Partitions())
	for p := range all {
		all[p] = v.PartitionOwner(p)
	}
	return all
}

func newView(partitions int, members []member.Member) *ring.View {
	return ring.NewBuilder(partitions).Update(members)
}

func without(members []member.Member, lost ...string) []member.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m member.Member) bool { return slices.Contains(lost, m.ID) })
}

type libraryMember string

func (m libraryMember) String() string { return string(m) }

type libraryHasher struct{}

func (libraryHasher) Sum64(b []byte) uint64 { return xxhash.Sum64(b) }

func TestOwnerMatchesConsistentHashLibrary(t *testing.T) {
	members := newMembers(20)
	var libraryMembers []consistent.Member
	for _, m := range members {
		libraryMembers = append(libraryMembers, libraryMember(m.ID))
	}
	c := consistent.New(libraryMembers,
		consistent.Config{Hasher: libraryHasher{}, PartitionCount: 4099, ReplicationFactor: 20, Load: 1.25})
	v := newView(4099, members)

	for i := range 2000 {
		d := digest(i)
		if got, want := v.Owner(d), c.LocateKey([]byte(d.String())).String(); got != want {
			t.Fatalf("Owner(%s) = %q; want %q (from consistent.LocateKey)", d, got, want)
		}
	}
}

// The ring depends only on the current members, regardless of the order in which they joined or left (P7).
func TestUpdateIsIndependentOfJoinOrder(t *testing.T) {
	const partitions = 509
	rng := rand.New(rand.NewPCG(1, 2))
	for range testsize.Pick(4, 12) {
		all := newMembers(16)
		for i := range all {
			all[i].Egress = rng.IntN(4) > 0
		}

		b := ring.NewBuilder(partitions)
		present := map[int]bool{}
		for range 25 {
			for range 1 + rng.IntN(4) {
				i := rng.IntN(len(all))
				present[i] = !present[i]
			}

			var current []member.Member
			for _, i := range rng.Perm(len(all)) {
				if present[i] {
					current = append(current, all[i])
				}
			}

			got, want := b.Update(current), newView(partitions, current)
			if !slices.Equal(owners(got), owners(want)) {
				t.Fatalf("partition owners after Update(%v) differ from a new ring with the same members", current)
			}
			if got.Hash() != want.Hash() {
				t.Fatalf("Hash() = %x; want %x, the hash of a new ring with the same members", got.Hash(), want.Hash())
			}
		}
	}
}

// Removing a member must not change a blob's owner or its gateway (its owner within a zone), unless the removed member
// had that role. The test removes all members one at a time.
func TestMemberLossKeepsSurvivingOwners(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	for _, n := range []int{12, 200} {
		members := newMembers(n)
		for i := range members {
			members[i].Egress = i%10 > 0
		}
		v := newView(509, members)

		for i := range 3 {
			d := digest(i)
			owner, gateway := v.Owner(d), v.ZoneOwner(d, "zone-1")
			var lost []string
			for range members {
				remaining := without(members, lost...)
				gone := []string{owner, remaining[rng.IntN(len(remaining))].ID}[rng.IntN(2)]
				lost = append(lost, gone)

				next, nextGateway := v.OwnerWithout(d, lost...), v.ZoneOwner(d, "zone-1", lost...)
				if (next != owner) != (gone == owner) {
					t.Fatalf("blob owner was %q and is %q after removing %s; want a change only if it was removed",
						owner, next, gone)
				}
				if (nextGateway != gateway) != (gone == gateway) {
					t.Fatalf("zone gateway was %q and is %q after removing %s; want a change only if it was removed",
						gateway, nextGateway, gone)
				}
				if len(lost) < n && !slices.Contains(v.Owners(lost...), next) {
					t.Fatalf("OwnerWithout(%s, %v) = %q; want one of %v", d, lost, next, v.Owners(lost...))
				}

				owner = next
				gateway = nextGateway
			}
		}
	}
}

func TestMemberLossRedistributesBlobsEvenly(t *testing.T) {
	v := newView(ring.DefaultPartitions, newMembers(5))
	taken := map[string]int{}
	total := 0
	for i := range 10_000 {
		if d := digest(i); v.Owner(d) == "node-0000" {
			taken[v.OwnerWithout(d, "node-0000")]++
			total++
		}
	}

	if len(taken) != 4 {
		t.Fatalf("lost member's blobs per new owner = %v; want them spread over all 4 remaining members", taken)
	}
	for _, id := range v.Owners("node-0000") {
		if share := percent(taken[id], total); share < 20 || share > 30 {
			t.Errorf("%s took over %.0f%% of the lost member's blobs; want 20%% to 30%%", id, share)
		}
	}
}

func TestViewIsSafeForConcurrentUse(t *testing.T) {
	members := newMembers(9)
	b := ring.NewBuilder(257)
	v := b.Update(members)
	want := make(map[string]string)
	for _, m := range members {
		want[m.ID] = newView(257, members).OwnerWithout(digest(1), m.ID)
	}

	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			for i := range 50 {
				lost := members[(g+i)%len(members)].ID
				if got := v.OwnerWithout(digest(1), lost); got != want[lost] {
					t.Errorf("blob owner after removing %s = %q; want %q", lost, got, want[lost])
				}
				b.Update(members[:5+(g+i)%5])
				_ = v.ZoneOwner(digest(i), "zone-1")
			}
		})
	}
	wg.Wait()
}

// Members without egress (access to the upstream) own partitions only if no member has egress.
func TestOwnerPrefersMembersWithEgress(t *testing.T) {
	members := newMembers(6)
	members[0].Egress, members[1].Egress = false, false
	v := newView(1021, members)

	for p, owner := range owners(v) {
		if owner == members[0].ID || owner == members[1].ID {
			t.Fatalf("PartitionOwner(%d) = %s; want a member with egress", p, owner)
		}
	}

	for i := range members {
		members[i].Egress = false
	}
	counts := make(map[string]int)
	for _, owner := range owners(newView(1021, members)) {
		counts[owner]++
	}
	if len(counts) != len(members) {
		t.Errorf("%d members own partitions when no member has egress; want all %d", len(counts), len(members))
	}
}

func TestOwnerAmongSelectsOnlyEligibleMembers(t *testing.T) {
	members := newMembers(8)
	members[2].Egress = false
	v := newView(64, members)
	allowed := func(id string) bool { return id <= "node-0004" } // allows five members, four of which have egress

	owned := make(map[string]int)
	for i := range 4000 {
		key := fmt.Sprintf("docker.io/library/app:%d", i)
		owner := v.OwnerAmong(allowed, key)
		owned[owner]++
		for _, lost := range []string{"node-0000", "node-0001", "node-0007"} {
			got := v.OwnerAmong(allowed, key, lost)
			if got == lost || owner != lost && got != owner {
				t.Fatalf("owner of %s was %q and is %q after removing %s; want only that member's keys to move",
					key, owner, got, lost)
			}
		}
	}

	for _, id := range []string{"node-0000", "node-0001", "node-0003", "node-0004"} {
		if owned[id] < 800 || owned[id] > 1200 {
			t.Errorf("%s owns %d of 4000 keys; want about 1000", id, owned[id])
		}
	}
	if len(owned) != 4 {
		t.Errorf("keys per owner = %v; want only the four allowed members with egress", owned)
	}

	if got := v.OwnerAmong(func(string) bool { return false }, "x"); got != "" {
		t.Errorf("OwnerAmong() with no allowed members = %q; want no owner", got)
	}
}

func TestOwnerFallsBackToMembersWithoutEgress(t *testing.T) {
	members := []member.Member{{ID: "a", Egress: true}, {ID: "b"}}
	v := newView(64, members)
	d := digest(0)

	if got := v.Owner(d); got != "a" {
		t.Errorf(`Owner() = %q; want "a", the only member with egress`, got)
	}
	if got := v.OwnerWithout(d, "a"); got != "b" {
		t.Errorf("blob owner after removing member a = %q; want b", got)
	}
	if got := v.OwnerWithout(d, "a", "b"); got != "" {
		t.Errorf("blob owner after removing both members = %q; want no owner", got)
	}
}

func TestEmptyRingHasNoOwner(t *testing.T) {
	b := ring.NewBuilder(64)
	for _, v := range []*ring.View{b.View(), b.Update(nil), b.Update([]member.Member{{ID: ""}})} {
		if v.Len() != 0 || v.Owner(digest(0)) != "" || v.OwnerOf("x") != "" || v.OwnerWithout(digest(0), "a") != "" ||
			v.ZoneOwner(digest(0), "") != "" || v.PartitionOwner(3) != "" {
			t.Errorf("empty ring reported a member or an owner; want neither")
		}
	}

	if v := b.Update(newMembers(3)); v.Len() != 3 {
		t.Errorf("Len() = %d after adding three members; want 3", v.Len())
	}

	if v := b.Update(nil); v.Len() != 0 || v.Owner(digest(0)) != "" {
		t.Errorf("ring reported a member or an owner after Update(nil); want neither")
	}
}

func TestSingleMemberOwnsAllPartitions(t *testing.T) {
	v := newView(64, newMembers(1))
	for p, owner := range owners(v) {
		if owner != "node-0000" {
			t.Fatalf("PartitionOwner(%d) = %q; want node-0000", p, owner)
		}
	}
	if got := v.ZoneOwner(digest(0), "zone-0"); got != "node-0000" {
		t.Errorf("ZoneOwner() = %q; want node-0000", got)
	}
}

func TestUpdateReusesViewForSameMembers(t *testing.T) {
	b := ring.NewBuilder(64)
	members := newMembers(4)
	v := b.Update(members)

	slices.Reverse(members)
	members = append(members, members[0])
	if again := b.Update(members); again != v {
		t.Errorf("Update() with reordered members created a new view (epoch %d to %d); want the same view",
			v.Epoch(), again.Epoch())
	}

	if next := b.Update(members[1:3]); next.Epoch() != v.Epoch()+1 || b.View() != next {
		t.Errorf("Epoch() after a membership change = %d; want %d", next.Epoch(), v.Epoch()+1)
	}
}

func TestHashChangesWithRingConfiguration(t *testing.T) {
	seen := map[uint64]string{}
	check := func(name string, v *ring.View) {
		if other, ok := seen[v.Hash()]; ok {
			t.Errorf("rings %q and %q have the same hash; want different hashes", name, other)
		}
		seen[v.Hash()] = name
	}

	for n := range 6 {
		check(fmt.Sprintf("%d members", n), newView(64, newMembers(n)))
	}
	check("65 partitions", newView(65, newMembers(3)))

	zoned := newMembers(3)
	zoned[1].Zone = "elsewhere"
	check("member in a different zone", newView(64, zoned))

	noEgress := newMembers(3)
	noEgress[1].Egress = false
	check("member without egress", newView(64, noEgress))
}

func TestPartitionsAreBalanced(t *testing.T) {
	for _, n := range []int{1, 2, 3, 8, 50, 128} {
		counts := make(map[string]int)
		for _, owner := range owners(newView(ring.DefaultPartitions, newMembers(n))) {
			counts[owner]++
		}

		bound := int(1.25*float64(ring.DefaultPartitions)/float64(n)) + 1
		for id, count := range counts {
			if least := ring.DefaultPartitions / n / 4; count < least || count > bound {
				t.Errorf("with %d members, %s owns %d partitions; want %d to %d", n, id, count, least, bound)
			}
		}
		if len(counts) != n {
			t.Errorf("%d members own partitions; want all %d", len(counts), n)
		}
	}
}

// Removing a member moves at most 5% of the partitions between the remaining members. Some move because the per-member
// load limit rises, which lets them return to their preferred owner.
func TestMemberLossMovesFewPartitionsAmongSurvivors(t *testing.T) {
	for _, n := range []int{3, 10, 50, 150} {
		b := ring.NewBuilder(ring.DefaultPartitions)
		members := newMembers(n)
		before := owners(b.Update(members))
		after := owners(b.Update(without(members, members[n/2].ID)))

		orphaned, moved := 0, 0
		for p := range before {
			switch {
			case before[p] == members[n/2].ID:
				orphaned++
			case before[p] != after[p]:
				moved++
			}
		}

		t.Logf("%d members: the lost member owned %.2f%% of the partitions, and another %.2f%% moved",
			n, percent(orphaned, len(before)), percent(moved, len(before)))
		if percent(moved, len(before)) > 5 {
			t.Errorf("with %d members, %.2f%% of the partitions moved between surviving members; want at most 5%%",
				n, percent(moved, len(before)))
		}
	}
}

func percent(n, of int) float64 { return 100 * float64(n) / float64(of) }

// A large ring limits how many members own partitions or act as zone gateways, so adding a member rarely moves any
// partitions (P14).
func TestLargeRingLimitsOwnersAndRebalancing(t *testing.T) {
	b := ring.NewBuilder(ring.DefaultPartitions)
	members := newMembers(10_100)
	v := b.Update(members[:10_000])
	if got := len(slices.Compact(slices.Sorted(slices.Values(owners(v))))); got != 128 {
		t.Errorf("%d members own partitions; want 128", got)
	}

	gateways := map[string]bool{}
	for i := range 2000 {
		gateways[v.ZoneOwner(digest(i), "zone-1")] = true
	}
	if len(gateways) != 32 {
		t.Errorf("zone-1 has %d gateways; want 32", len(gateways))
	}

	changes := 0
	for n := 10_001; n <= len(members); n++ {
		next := b.Update(members[:n])
		changed := next.Hash() != v.Hash()
		if moved := !slices.Equal(owners(next), owners(v)); moved != changed {
			t.Fatalf("after member %d joined, partitions moved = %v and hash changed = %v; want both or neither",
				n, moved, changed)
		}
		if changed {
			changes++
		}
		v = next
	}
	if changes > 5 {
		t.Errorf("%d of 100 joins changed the ring; want at most 5", changes)
	}
}
