package ring

import (
	"sync"

	"github.com/buraksezer/consistent"
	"github.com/cespare/xxhash/v2"
)

// Parameters of the consistent hash. With the number of partitions they determine the owner of every blob: a change
// moves nearly every blob of every farm. testdata/golden.txt detects a change.
const (
	loadFactor   = 1.25
	virtualNodes = 100
)

// table contains the owner of each partition: owners[p] is an index into ids, which is sorted.
type table struct {
	ids    []string
	owners []int32
}

// owner returns the owner of partition p, or "" for an empty table.
func (t *table) owner(p int) string {
	if len(t.ids) == 0 {
		return ""
	}
	return t.ids[t.owners[p]]
}

// partitionRing is a consistent hash ring whose members can change. Building a ring of a thousand members takes
// seconds, adding or removing one takes milliseconds, and the resulting table is the same.
type partitionRing struct {
	partitions int

	mu      sync.Mutex
	ring    *consistent.Consistent
	members map[string]struct{}
}

// newPartitionRing returns a ring without members. It does no work: table builds the ring.
func newPartitionRing(partitions int) *partitionRing {
	return &partitionRing{partitions: partitions}
}

// table computes the owner of each partition when the ring consists of exactly the members ids. ids must be sorted and
// without duplicates. It returns an empty table when ids is empty.
func (s *partitionRing) table(ids []string) *table {
	if len(ids) == 0 {
		return &table{}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.setMembers(ids)
	index := make(map[string]int32, len(ids))
	for i, id := range ids {
		index[id] = int32(i)
	}
	t := &table{ids: ids, owners: make([]int32, s.partitions)}
	for p := range t.owners {
		t.owners[p] = index[s.ring.GetPartitionOwner(p).String()]
	}
	return t
}

// setMembers adds members to the ring and removes members from it until it contains exactly ids. When more than half of
// the members differ, it builds a new ring, which is faster.
func (s *partitionRing) setMembers(ids []string) {
	wanted := make(map[string]struct{}, len(ids))
	var added, removed []string
	for _, id := range ids {
		wanted[id] = struct{}{}
		if _, ok := s.members[id]; !ok {
			added = append(added, id)
		}
	}
	for id := range s.members {
		if _, ok := wanted[id]; !ok {
			removed = append(removed, id)
		}
	}
	s.members = wanted
	if s.ring == nil || len(added)+len(removed) > len(ids)/2+1 {
		s.ring = newConsistent(s.partitions, ids)
		return
	}
	// Add before removing: the library resets its table when the last member is removed.
	for _, id := range added {
		s.ring.Add(memberID(id))
	}
	for _, id := range removed {
		s.ring.Remove(id)
	}
}

// newConsistent returns a consistent hash ring of the members ids, with the given number of partitions.
func newConsistent(partitions int, ids []string) *consistent.Consistent {
	members := make([]consistent.Member, len(ids))
	for i, id := range ids {
		members[i] = memberID(id)
	}
	return consistent.New(members, consistent.Config{
		Hasher:            hasher{},
		PartitionCount:    partitions,
		ReplicationFactor: virtualNodes,
		Load:              loadFactor,
	})
}

// memberID implements consistent.Member, whose String method returns the ID.
type memberID string

// hasher implements consistent.Hasher by xxhash.
type hasher struct{}

func (n memberID) String() string { return string(n) }

func (hasher) Sum64(b []byte) uint64 { return xxhash.Sum64(b) }
