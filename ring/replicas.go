package ring

import (
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/oci"
)

// replicaCache caches the results of Replicas while all members are up.
type replicaCache struct {
	once        sync.Once
	byPartition []atomic.Pointer[[]string] // the longest list requested so far
}

// Replicas returns the IDs of the members that should cache n copies of a pinned blob, most preferred first. It returns
// fewer when there are fewer members, and nil when n is 0 or less.
//
// The first one is the blob's owner. The others have the highest weight for the blob's partition, with or without
// egress, and are in as many different zones as possible. When a member is lost, only its replicas move, and a few
// others whose owner changes.
//
// Only members for which up returns true are chosen. A nil up means all members; the result is then cached.
func (v *View) Replicas(d oci.Digest, n int, up func(id string) bool) []string {
	n = min(n, len(v.members))
	if n <= 0 {
		return nil
	}
	p := v.Partition(d)
	if up != nil {
		return v.chooseReplicas(p, n, up)
	}
	v.replicas.once.Do(v.allocateReplicas)
	known := v.replicas.byPartition[p].Load()
	if known == nil || len(*known) < n {
		// A longer list starts with the same members, so the longest one serves all requests.
		list := v.chooseReplicas(p, n, func(string) bool { return true })
		known = &list
		v.replicas.byPartition[p].Store(known)
	}
	return slices.Clone((*known)[:n])
}

// allocateReplicas makes the cache of Replicas. Most Views are never asked for replicas.
func (v *View) allocateReplicas() {
	v.replicas.byPartition = make([]atomic.Pointer[[]string], v.builder.partitions)
}

// chooseReplicas returns the IDs of up to n members for the replicas of partition p: the owner first, then those with
// the highest weight, preferring zones that have no replica yet. Only members for which up returns true are chosen, so
// the owner may be missing.
func (v *View) chooseReplicas(p, n int, up func(id string) bool) []string {
	free := v.candidates(p, up)
	out := make([]string, 0, n)
	zones := make([]string, 0, n) // of the chosen members
	take := func(i int) {
		m := v.members[free[i].member]
		out, zones = append(out, m.ID), append(zones, m.Zone)
		free[i] = free[len(free)-1]
		free = free[:len(free)-1]
	}
	owner := v.whole.owner(p)
	if i := slices.IndexFunc(free, func(c candidate) bool { return v.members[c.member].ID == owner }); i >= 0 {
		take(i)
	}
	for len(out) < n && len(free) > 0 {
		take(v.bestCandidate(free, zones))
	}
	return out
}

// candidate is a member that may keep a replica of a partition.
type candidate struct {
	member int // index in View.members
	weight uint64
}

// candidates returns the members for which up returns true, each with its weight for partition p. The weight is a hash
// of partition and member ID, so it is the same on every node.
func (v *View) candidates(p int, up func(id string) bool) []candidate {
	free := make([]candidate, 0, len(v.members))
	buf := make([]byte, 0, 128)
	for i, m := range v.members {
		if up(m.ID) {
			buf = append(binary.BigEndian.AppendUint64(buf[:0], uint64(p)), m.ID...)
			free = append(free, candidate{i, xxhash.Sum64(buf)})
		}
	}
	return free
}

// bestCandidate returns the index of the candidate with the highest weight in free. Candidates in zones that are not in
// taken have priority. It returns -1 when free is empty.
func (v *View) bestCandidate(free []candidate, taken []string) int {
	best, fresh := -1, false
	for i, c := range free {
		if best >= 0 && fresh && c.weight < free[best].weight {
			continue // cannot win in any zone
		}
		isFresh := !slices.Contains(taken, v.members[c.member].Zone)
		switch {
		case best < 0, isFresh && !fresh:
		case isFresh != fresh:
			continue
		case c.weight < free[best].weight, c.weight == free[best].weight && c.member > free[best].member:
			continue
		}
		best, fresh = i, isFresh
	}
	return best
}
