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

// farm makes n members that all have egress, spread over three zones.
func farm(n int) []member.Member {
	members := make([]member.Member, n)
	for i := range members {
		members[i] = member.Member{ID: fmt.Sprintf("node-%04d", i), Zone: fmt.Sprintf("zone-%d", i%3), Egress: true}
	}
	return members
}

func digest(i int) oci.Digest { return oci.FromBytes("sha256", fmt.Appendf(nil, "blob %d", i)) }

// owners lists who owns each partition.
func owners(v *ring.View) []string {
	all := make([]string, v.Partitions())
	for p := range all {
		all[p] = v.PartitionOwner(p)
	}
	return all
}

func fresh(partitions int, members []member.Member) *ring.View {
	return ring.NewBuilder(partitions).Update(members)
}

func without(members []member.Member, lost ...string) []member.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m member.Member) bool { return slices.Contains(lost, m.ID) })
}

type libraryMember string

func (m libraryMember) String() string { return string(m) }

type libraryHasher struct{}

func (libraryHasher) Sum64(b []byte) uint64 { return xxhash.Sum64(b) }

func TestTheTableMatchesTheLibrarysRing(t *testing.T) {
	members := farm(20)
	var theirs []consistent.Member
	for _, m := range members {
		theirs = append(theirs, libraryMember(m.ID))
	}
	c := consistent.New(theirs,
		consistent.Config{Hasher: libraryHasher{}, PartitionCount: 4099, ReplicationFactor: 20, Load: 1.25})
	v := fresh(4099, members)
	for i := range 2000 {
		d := digest(i)
		if got, want := v.Owner(d), c.LocateKey([]byte(d.String())).String(); got != want {
			t.Fatalf("Owner(%s) = %q; want %q as the library says", d, got, want)
		}
	}
}

// P7.
func TestTheSameMembersGiveTheSameRing(t *testing.T) {
	const partitions = 509
	rng := rand.New(rand.NewPCG(1, 2))
	for range testsize.Pick(4, 12) {
		all := farm(16)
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
			var now []member.Member
			for _, i := range rng.Perm(len(all)) {
				if present[i] {
					now = append(now, all[i])
				}
			}
			got, want := b.Update(now), fresh(partitions, now)
			if !slices.Equal(owners(got), owners(want)) {
				t.Fatalf("after a history the ring of %v differs from a fresh one", now)
			}
			if got.Hash() != want.Hash() {
				t.Fatalf("Hash() = %x; want %x as of a fresh ring of the same members", got.Hash(), want.Hash())
			}
		}
	}
}

// The members are lost one by one, until none is left.
func TestLosingAMemberChangesOnlyTheChoicesThatNamedIt(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	for _, n := range []int{12, 200} {
		members := farm(n)
		for i := range members {
			members[i].Egress = i%10 > 0
		}
		v := fresh(509, members)
		for i := range 3 {
			d := digest(i)
			owner, gateway := v.Owner(d), v.ZoneOwner(d, "zone-1")
			var lost []string
			for range members {
				left := without(members, lost...)
				gone := []string{owner, left[rng.IntN(len(left))].ID}[rng.IntN(2)]
				lost = append(lost, gone)
				next, nextGateway := v.OwnerWithout(d, lost...), v.ZoneOwner(d, "zone-1", lost...)
				if (next != owner) != (gone == owner) {
					t.Fatalf("the owner was %q, and is %q after the loss of %s", owner, next, gone)
				}
				if (nextGateway != gateway) != (gone == gateway) {
					t.Fatalf("the gateway was %q, and is %q after the loss of %s", gateway, nextGateway, gone)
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

func TestSuccessorsShareTheBlobsOfALostOwner(t *testing.T) {
	v := fresh(ring.DefaultPartitions, farm(5))
	taken, total := map[string]int{}, 0
	for i := range 10_000 {
		if d := digest(i); v.Owner(d) == "node-0000" {
			taken[v.OwnerWithout(d, "node-0000")]++
			total++
		}
	}
	for _, id := range v.Owners("node-0000") {
		if share := percent(taken[id], total); share < 20 || share > 30 {
			t.Errorf("%s takes over %.0f%% of the blobs; want about 25%%", id, share)
		}
	}
}

func TestAViewIsSafeForConcurrentUse(t *testing.T) {
	members := farm(9)
	b := ring.NewBuilder(257)
	v := b.Update(members)
	want := make(map[string]string)
	for _, m := range members {
		want[m.ID] = fresh(257, members).OwnerWithout(digest(1), m.ID)
	}
	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			for i := range 50 {
				lost := members[(g+i)%len(members)].ID
				if got := v.OwnerWithout(digest(1), lost); got != want[lost] {
					t.Errorf("OwnerWithout(%s) = %q; want %q", lost, got, want[lost])
				}
				b.Update(members[:5+(g+i)%5])
				_ = v.ZoneOwner(digest(i), "zone-1")
			}
		})
	}
	wg.Wait()
}

func TestMembersWithoutEgressOwnNothing(t *testing.T) {
	members := farm(6)
	members[0].Egress, members[1].Egress = false, false
	v := fresh(1021, members)
	for p, owner := range owners(v) {
		if owner == members[0].ID || owner == members[1].ID {
			t.Fatalf("partition %d is owned by %s, which has no egress", p, owner)
		}
	}
	for i := range members {
		members[i].Egress = false
	}
	counts := make(map[string]int)
	for _, owner := range owners(fresh(1021, members)) {
		counts[owner]++
	}
	if len(counts) != len(members) {
		t.Errorf("with no egress anywhere %d members own; want all %d", len(counts), len(members))
	}
}

func TestOwnerAmongChoosesOnlyAllowedMembersWithEgress(t *testing.T) {
	members := farm(8)
	members[2].Egress = false
	v := fresh(64, members)
	allowed := func(id string) bool { return id <= "node-0004" } // five, of which one has no egress
	owned := make(map[string]int)
	for i := range 4000 {
		key := fmt.Sprintf("docker.io/library/app:%d", i)
		owner := v.OwnerAmong(allowed, key)
		owned[owner]++
		for _, lost := range []string{"node-0000", "node-0001", "node-0007"} {
			got := v.OwnerAmong(allowed, key, lost)
			if got == lost || owner != lost && got != owner {
				t.Fatalf("OwnerAmong(%s) = %q, and %q without %s; want only the keys of a lost member to move",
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
		t.Errorf("owners are %v; want the four allowed members with egress", owned)
	}
	if got := v.OwnerAmong(func(string) bool { return false }, "x"); got != "" {
		t.Errorf("OwnerAmong with nobody allowed = %q; want none", got)
	}
}

func TestWhenEveryOwnerIsLostTheOthersTakeOver(t *testing.T) {
	members := []member.Member{{ID: "a", Egress: true}, {ID: "b"}}
	v := fresh(64, members)
	d := digest(0)
	if got := v.Owner(d); got != "a" {
		t.Errorf("Owner = %q; want a, the only one with egress", got)
	}
	if got := v.OwnerWithout(d, "a"); got != "b" {
		t.Errorf("OwnerWithout(a) = %q; want b", got)
	}
	if got := v.OwnerWithout(d, "a", "b"); got != "" {
		t.Errorf("OwnerWithout(a, b) = %q; want nobody", got)
	}
}

func TestAnEmptyRingHasNoOwner(t *testing.T) {
	b := ring.NewBuilder(64)
	for _, v := range []*ring.View{b.View(), b.Update(nil), b.Update([]member.Member{{ID: ""}})} {
		if v.Len() != 0 || v.Owner(digest(0)) != "" || v.OwnerOf("x") != "" || v.OwnerWithout(digest(0), "a") != "" ||
			v.ZoneOwner(digest(0), "") != "" || v.PartitionOwner(3) != "" {
			t.Errorf("an empty ring names an owner")
		}
	}
	if v := b.Update(farm(3)); v.Len() == 0 {
		t.Errorf("Empty() with three members")
	}
	if v := b.Update(nil); v.Len() != 0 || v.Owner(digest(0)) != "" {
		t.Errorf("a ring that lost all its members still has an owner")
	}
}

func TestASingleMemberOwnsEverything(t *testing.T) {
	v := fresh(64, farm(1))
	for p, owner := range owners(v) {
		if owner != "node-0000" {
			t.Fatalf("PartitionOwner(%d) = %q; want the only member", p, owner)
		}
	}
	if got := v.ZoneOwner(digest(0), "zone-0"); got != "node-0000" {
		t.Errorf("ZoneOwner = %q; want the only member", got)
	}
}

func TestUpdateWithTheSameMembersReturnsTheSameView(t *testing.T) {
	b := ring.NewBuilder(64)
	members := farm(4)
	v := b.Update(members)
	slices.Reverse(members)
	members = append(members, members[0])
	if again := b.Update(members); again != v {
		t.Errorf("the same members in another order made another view (epoch %d and %d)", v.Epoch(), again.Epoch())
	}
	if next := b.Update(members[1:3]); next.Epoch() != v.Epoch()+1 || b.View() != next {
		t.Errorf("Epoch() = %d after a change; want %d", next.Epoch(), v.Epoch()+1)
	}
}

func TestHashDiffersWithMembersZonesEgressAndPartitions(t *testing.T) {
	seen := map[uint64]string{}
	check := func(what string, v *ring.View) {
		if other, ok := seen[v.Hash()]; ok {
			t.Errorf("%s and %s have one hash", what, other)
		}
		seen[v.Hash()] = what
	}
	for n := range 6 {
		check(fmt.Sprintf("%d members", n), fresh(64, farm(n)))
	}
	check("65 partitions", fresh(65, farm(3)))
	zoned := farm(3)
	zoned[1].Zone = "elsewhere"
	check("another zone", fresh(64, zoned))
	closed := farm(3)
	closed[1].Egress = false
	check("without egress", fresh(64, closed))
}

func TestThePartitionsAreBalanced(t *testing.T) {
	for _, n := range []int{1, 2, 3, 8, 50, 128} {
		counts := make(map[string]int)
		for _, owner := range owners(fresh(ring.DefaultPartitions, farm(n))) {
			counts[owner]++
		}
		bound := int(1.25*float64(ring.DefaultPartitions)/float64(n)) + 1
		for id, count := range counts {
			if least := ring.DefaultPartitions / n / 4; count < least || count > bound {
				t.Errorf("with %d members %s owns %d partitions; want %d to %d", n, id, count, least, bound)
			}
		}
		if len(counts) != n {
			t.Errorf("%d of %d members own something; want all", len(counts), n)
		}
	}
}

// Bounded loads let a few partitions of others move too: losing one of n frees
// none of its own room but raises everybody's bound, so blobs that had been
// pushed on go back to where they hash to.
func TestLosingAMemberMovesFewOtherBlobs(t *testing.T) {
	for _, n := range []int{3, 10, 50, 150} {
		b := ring.NewBuilder(ring.DefaultPartitions)
		members := farm(n)
		before := owners(b.Update(members))
		after := owners(b.Update(without(members, members[n/2].ID)))
		own, others := 0, 0
		for p := range before {
			switch {
			case before[p] == members[n/2].ID:
				own++
			case before[p] != after[p]:
				others++
			}
		}
		t.Logf("%d members: %.2f%% of the partitions were the lost one's, %.2f%% of the others' moved as well",
			n, percent(own, len(before)), percent(others, len(before)))
		if percent(others, len(before)) > 5 {
			t.Errorf("with %d members %.2f%% of the others' partitions moved; want at most 5%%",
				n, percent(others, len(before)))
		}
	}
}

func percent(n, of int) float64 { return 100 * float64(n) / float64(of) }

// P14.
func TestALargeFarmHasFewOwnersAndMostJoinsMoveNothing(t *testing.T) {
	b := ring.NewBuilder(ring.DefaultPartitions)
	members := farm(10_100)
	v := b.Update(members[:10_000])
	if got := len(slices.Compact(slices.Sorted(slices.Values(owners(v))))); got != 128 {
		t.Errorf("%d members own partitions; want 128", got)
	}
	gateways := map[string]bool{}
	for i := range 2000 {
		gateways[v.ZoneOwner(digest(i), "zone-1")] = true
	}
	if len(gateways) != 32 {
		t.Errorf("%d members are gateways of a zone; want 32", len(gateways))
	}
	changes := 0
	for n := 10_001; n <= len(members); n++ {
		next := b.Update(members[:n])
		changed := next.Hash() != v.Hash()
		if moved := !slices.Equal(owners(next), owners(v)); moved != changed {
			t.Fatalf("join %d: partitions moved = %v, but the hash changed = %v", n, moved, changed)
		}
		if changed {
			changes++
		}
		v = next
	}
	if changes > 5 {
		t.Errorf("%d of 100 joins changed the ring; want about 1", changes)
	}
}
