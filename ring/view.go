package ring

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxTables limits the cached tables of a View: those of zones, and those without lost members. A table has 64 KiB at
// 16,384 partitions.
const maxTables = 16

// View is the ring for one set of members. It never changes. Its methods return the ID of a member, or "" when no
// member qualifies.
type View struct {
	builder  *Builder
	members  []member.Member
	whole    *table
	hash     uint64
	epoch    uint64
	replicas replicaCache

	mu    sync.Mutex
	cache []cacheEntry // most recently used last
}

type cacheEntry struct {
	key   string
	table *table
}

// Owner returns the member that owns the blob d and fetches it from the upstream.
func (v *View) Owner(d oci.Digest) string { return v.OwnerOf(d.String()) }

// OwnerOf returns the owner of any other key, such as a repository and tag.
func (v *View) OwnerOf(key string) string { return v.whole.owner(v.PartitionOf(key)) }

// OwnerWithout returns the owner of d on the ring without the lost members: the successor of a lost owner. The first
// call for a set of lost members takes milliseconds (about 20 with a thousand members); later calls use a cache.
func (v *View) OwnerWithout(d oci.Digest, lost ...string) string {
	return v.OwnerOfWithout(d.String(), lost...)
}

// OwnerOfWithout is OwnerWithout for any other key.
func (v *View) OwnerOfWithout(key string, lost ...string) string {
	return v.tableWithout("", false, lost).owner(v.PartitionOf(key))
}

// OwnerAmong returns the ID of the owner of key, or "" when no member qualifies. A member qualifies when it has egress,
// is not in lost, and allowed returns true for it. OwnerAmong is for names that only some members may resolve. Every
// node with the same members computes the same owner, and losing a member moves only the keys that it owned. allowed
// must not block.
func (v *View) OwnerAmong(allowed func(id string) bool, key string, lost ...string) string {
	var owner string
	var highest uint64
	buf := append(append(make([]byte, 0, 256), key...), 0)
	for _, m := range v.members {
		if !m.Egress || slices.Contains(lost, m.ID) || !allowed(m.ID) {
			continue
		}
		// Rendezvous hashing: there are few such members, and the set differs from the one that the ring is built for.
		if weight := xxhash.Sum64(append(buf, m.ID...)); owner == "" || weight > highest {
			owner, highest = m.ID, weight
		}
	}
	return owner
}

// ZoneOwner returns the member of a zone that imports the blob d into it. Members without egress count too.
func (v *View) ZoneOwner(d oci.Digest, zone string) string {
	return v.ZoneOwnerWithout(d, zone)
}

// ZoneOwnerWithout is ZoneOwner without the lost members.
func (v *View) ZoneOwnerWithout(d oci.Digest, zone string, lost ...string) string {
	return v.tableWithout(zone, true, lost).owner(v.Partition(d))
}

// Partition returns the partition that d belongs to.
func (v *View) Partition(d oci.Digest) int { return v.PartitionOf(d.String()) }

// PartitionOf returns the partition that any other key belongs to.
func (v *View) PartitionOf(key string) int {
	return int(xxhash.Sum64String(key) % uint64(v.builder.partitions))
}

// PartitionOwner returns the owner of partition p, which must be from 0 to Partitions()-1.
func (v *View) PartitionOwner(p int) string { return v.whole.owner(p) }

// Partitions returns the number of partitions.
func (v *View) Partitions() int { return v.builder.partitions }

// Hash returns a hash of the members and their partitions. It is equal on all nodes with the same members.
func (v *View) Hash() uint64 { return v.hash }

// Epoch returns the number of changes that this node's Builder has made. It cannot be compared between nodes.
func (v *View) Epoch() uint64 { return v.epoch }

// Members returns the members, sorted by ID. Only ID, Zone and Egress are set.
func (v *View) Members() []member.Member { return slices.Clone(v.members) }

// Member returns the member with this ID. ok is false when there is none.
func (v *View) Member(id string) (member.Member, bool) {
	i, ok := slices.BinarySearchFunc(v.members, id, func(m member.Member, id string) int {
		return strings.Compare(m.ID, id)
	})
	if !ok {
		return member.Member{}, false
	}
	return v.members[i], true
}

// Empty reports whether v has no members.
func (v *View) Empty() bool { return len(v.members) == 0 }

// tableWithout returns the partition table as it would be without the members in lost. If zonal is true, the table contains
// only members of the given zone. Otherwise it contains the members with egress, or all members when none has egress. It is
// empty when nobody is left. Tables are cached.
func (v *View) tableWithout(zone string, zonal bool, lost []string) *table {
	lost = v.relevantMembers(zone, zonal, lost)
	if !zonal && len(lost) == 0 {
		return v.whole
	}
	key := cacheKey(zone, zonal, lost)
	if t := v.cachedTable(key); t != nil {
		return t
	}
	rest := slices.DeleteFunc(slices.Clone(v.members), func(m member.Member) bool {
		otherZone := zonal && m.Zone != zone
		return otherZone || slices.Contains(lost, m.ID)
	})
	var t *table
	switch {
	case !zonal:
		t = v.builder.ring.table(owners(rest))
	case len(rest) > 0:
		t = v.builder.zone(zone).table(memberIDs(rest))
	default:
		t = &table{}
	}
	v.cacheTable(key, t)
	return t
}

// relevantMembers returns those of the IDs in lost that belong to members of this View, sorted and without duplicates.
// If zonal is true, it keeps only members of the given zone.
func (v *View) relevantMembers(zone string, zonal bool, lost []string) []string {
	if len(lost) == 0 {
		return nil
	}
	kept := make([]string, 0, len(lost))
	for _, id := range lost {
		m, ok := v.Member(id)
		otherZone := zonal && m.Zone != zone
		if ok && !otherZone {
			kept = append(kept, id)
		}
	}
	slices.Sort(kept)
	return slices.Compact(kept)
}

// cachedTable returns the cached table for key, or nil. It marks the table as the most recently used.
func (v *View) cachedTable(key string) *table {
	v.mu.Lock()
	defer v.mu.Unlock()
	i := slices.IndexFunc(v.cache, func(c cacheEntry) bool { return c.key == key })
	if i < 0 {
		return nil
	}
	c := v.cache[i]
	v.cache = append(slices.Delete(v.cache, i, i+1), c)
	return c.table
}

// cacheTable stores a partition table under key. When the cache is full, it deletes the least recently used table. It
// does nothing when key has a table already.
func (v *View) cacheTable(key string, t *table) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if slices.ContainsFunc(v.cache, func(c cacheEntry) bool { return c.key == key }) {
		return
	}
	if len(v.cache) == maxTables {
		v.cache = slices.Delete(v.cache, 0, 1)
	}
	v.cache = append(v.cache, cacheEntry{key, t})
}

// cacheKey returns the key of a table in View.cache: the same text for the same arguments of tableWithout. lost must be sorted.
func cacheKey(zone string, zonal bool, lost []string) string {
	var key strings.Builder
	if zonal {
		key.WriteByte('z')
		key.Write(binary.AppendUvarint(nil, uint64(len(zone))))
		key.WriteString(zone)
	}
	for _, id := range lost {
		key.WriteByte(0)
		key.WriteString(id)
	}
	return key.String()
}

func memberIDs(members []member.Member) []string {
	ids := make([]string, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}

// viewHash returns a hash of the members (ID, zone, egress) and of the owners of all partitions. Nodes compare it to
// detect that their rings differ.
func viewHash(t *table, members []member.Member) uint64 {
	h := xxhash.New()
	var buf []byte
	buf = binary.AppendUvarint(buf, uint64(len(members)))
	for _, m := range members {
		buf = appendText(buf, m.ID)
		buf = appendText(buf, m.Zone)
		buf = binary.AppendUvarint(buf, uint64(compareBool(m.Egress, false)))
	}
	buf = binary.AppendUvarint(buf, uint64(len(t.owners)))
	for _, owner := range t.owners {
		buf = binary.AppendUvarint(buf, uint64(owner))
	}
	_, _ = h.Write(buf)
	return h.Sum64()
}

// appendText appends the length of s and s itself, so that no two sequences of texts give the same bytes.
func appendText(buf []byte, s string) []byte {
	return append(binary.AppendUvarint(buf, uint64(len(s))), s...)
}
