package ring

import (
	"encoding/binary"
	"iter"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// A View is an immutable ring for one set of members. Methods that look up an owner return a member ID, or "" if no
// member qualifies. Many of them take a list of lost members, which are unreachable and must be skipped.
type View struct {
	partitions int
	members    []node  // sorted by ID
	ranked     []*node // sorted by ID hash
	// table returns the owner of each partition. The table is built lazily because, while a farm is starting, most
	// Views are replaced before they are used.
	table func() []string
	hash  uint64
	epoch uint64
}

// Owners returns the sorted IDs of the members that are eligible to own partitions, excluding the lost members. Members
// without egress are eligible only if no remaining member has egress.
func (v *View) Owners(lost ...string) []string {
	if ids := v.first(maxOwners, lost, hasEgress); len(ids) > 0 {
		return ids
	}
	return v.first(maxOwners, lost, anyNode)
}

func hasEgress(n *node) bool { return n.Egress }

func anyNode(*node) bool { return true }

// first returns the sorted IDs of the highest-ranked members that qualify and are not lost, up to limit.
func (v *View) first(limit int, lost []string, qualifies func(*node) bool) []string {
	var ids []string
	for _, n := range v.ranked {
		if len(ids) == limit {
			break
		}
		if qualifies(n) && !slices.Contains(lost, n.ID) {
			ids = append(ids, n.ID)
		}
	}

	slices.Sort(ids)
	return ids
}

// choose selects a member for key by rendezvous hashing. It splits the qualifying members, in rank order, into groups
// of size limit, and chooses from the first group that has a reachable member.
//
// A lost member keeps its place in its group. If another member moved up to replace it, that member would also take
// over keys from members that are still reachable.
func (v *View) choose(key Key, limit int, lost []string, qualifies func(*node) bool) string {
	best := ""
	seen := 0
	for _, n := range v.ranked {
		if best != "" && seen%limit == 0 {
			break
		}
		if !qualifies(n) {
			continue
		}

		seen++
		if slices.Contains(lost, n.ID) {
			continue
		}
		if best == "" || key.Compare(n.ID, best) < 0 {
			best = n.ID
		}
	}

	return best
}

// Owner returns the member that owns the blob d and fetches it from the upstream.
func (v *View) Owner(d oci.Digest) string { return v.OwnerOf(d.String()) }

// OwnerOf returns the owner of an arbitrary key, such as a repository and tag.
func (v *View) OwnerOf(key string) string { return v.PartitionOwner(v.PartitionOf(key)) }

// OwnerWithout returns the owner of d, or its successor if the owner is among the lost members. The result is always in
// Owners(lost...). Losing a member reassigns only the digests that it owned.
func (v *View) OwnerWithout(d oci.Digest, lost ...string) string {
	return v.OwnerOfWithout(d.String(), lost...)
}

// OwnerOfWithout is like OwnerWithout, but takes an arbitrary key.
func (v *View) OwnerOfWithout(key string, lost ...string) string {
	if owner := v.OwnerOf(key); !slices.Contains(lost, owner) {
		return owner
	}
	if successor := v.choose(KeyOf(key), maxOwners, lost, hasEgress); successor != "" {
		return successor
	}
	return v.choose(KeyOf(key), maxOwners, lost, anyNode)
}

// OwnerAmong returns the owner of key among the members that the allowed function accepts. That function must not
// block. Lost members and members without egress are skipped. It returns "" if no member qualifies.
//
// Nodes with the same member list compute the same owner. Losing a member reassigns only the keys that it owned.
func (v *View) OwnerAmong(allowed func(id string) bool, key string, lost ...string) string {
	return v.choose(KeyOf(key), len(v.members), lost, func(n *node) bool { return n.Egress && allowed(n.ID) })
}

// ZoneOwner returns the gateway that fetches the blob with digest d on behalf of the given zone. It skips lost members.
// A gateway fetches the blob from another zone, so members without egress are also eligible.
func (v *View) ZoneOwner(d oci.Digest, zone string, lost ...string) string {
	return v.choose(KeyOf(d.String()), maxGateways, lost, func(n *node) bool { return n.Zone == zone })
}

// PartitionOf returns the partition that a key belongs to.
func (v *View) PartitionOf(key string) int {
	return int(xxhash.Sum64String(key) % uint64(v.partitions))
}

// PartitionOwner returns the owner of partition p, which must be in the range [0, Partitions()).
func (v *View) PartitionOwner(p int) string { return v.table()[p] }

// Partitions returns the number of partitions.
func (v *View) Partitions() int { return v.partitions }

// Hash returns a hash of the members and the partition count, which nodes use to compare rings. If there are more than
// 128 members, only the partition owners are hashed.
func (v *View) Hash() uint64 { return v.hash }

// Epoch returns the View's sequence number, which the Builder increments on every change. Epochs from different nodes
// are not comparable.
func (v *View) Epoch() uint64 { return v.epoch }

// Members returns the members, sorted by ID. Only ID, Zone and Egress are set.
func (v *View) Members() []member.Member {
	members := make([]member.Member, len(v.members))
	for i, n := range v.members {
		members[i] = n.member()
	}
	return members
}

// IDs returns the IDs of the members in ascending order.
func (v *View) IDs() iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, n := range v.members {
			if !yield(n.ID) {
				return
			}
		}
	}
}

// Len returns the number of members.
func (v *View) Len() int { return len(v.members) }

// Member returns the member with the given ID and reports whether it exists.
func (v *View) Member(id string) (member.Member, bool) {
	i, ok := slices.BinarySearchFunc(v.members, id, func(m node, id string) int {
		return strings.Compare(m.ID, id)
	})
	if !ok {
		return member.Member{}, false
	}
	return v.members[i].member(), true
}

func (v *View) computeHash() uint64 {
	members := v.members
	if len(members) > maxOwners {
		owners := v.Owners()
		members = slices.DeleteFunc(slices.Clone(members), func(n node) bool {
			_, owns := slices.BinarySearch(owners, n.ID)
			return !owns
		})
	}

	h := xxhash.New()
	var buf []byte
	buf = binary.AppendUvarint(buf, uint64(len(members)))
	for _, m := range members {
		buf = appendText(buf, m.ID)
		buf = appendText(buf, m.Zone)
		buf = binary.AppendUvarint(buf, uint64(compareBool(m.Egress, false)))
	}
	buf = binary.AppendUvarint(buf, uint64(v.partitions))

	_, _ = h.Write(buf)
	return h.Sum64()
}

// appendText appends s with a length prefix, so that a sequence of strings is encoded unambiguously.
func appendText(buf []byte, s string) []byte {
	return append(binary.AppendUvarint(buf, uint64(len(s))), s...)
}
