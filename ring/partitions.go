package ring

import (
	"strings"
	"sync"

	"github.com/buraksezer/consistent"
	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/lru"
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

// maxTables limits the cached tables of a partitionRing. A table has 64 KiB at 16,384 partitions.
const maxTables = 16

// partitionRing computes tables with one consistent hash ring whose members it changes. That takes milliseconds for each member
// that differs from the last call, and gives the same table as a new ring.
type partitionRing struct {
	partitions int
	tables     *lru.Cache[string, *table] // by their joined ids

	mu      sync.Mutex
	ring    *consistent.Consistent
	members map[string]struct{}
}

func newPartitionRing(partitions int) *partitionRing {
	return &partitionRing{partitions: partitions, tables: lru.New[string, *table](maxTables, 0)}
}

// table returns the owner of each partition when the ring consists of the members ids, which must be sorted.
func (s *partitionRing) table(ids []string) *table {
	if len(ids) == 0 {
		return &table{}
	}
	key := strings.Join(ids, "\x00")
	if t, ok := s.tables.Get(key); ok {
		return t
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if t, ok := s.tables.Get(key); ok { // many requests need a new table at the same time
		return t
	}
	s.setMembers(ids)
	index := make(map[string]int32, len(ids))
	for i, id := range ids {
		index[id] = int32(i)
	}
	t := &table{ids: ids, owners: make([]int32, s.partitions)}
	for p := range t.owners {
		t.owners[p] = index[s.ring.GetPartitionOwner(p).String()]
	}
	s.tables.Set(key, t)
	return t
}

// maxChanges is how many additions and removals cost about as much as a new ring.
const maxChanges = 16

// setMembers adds members to the ring and removes members from it until it contains exactly ids.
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
	if s.ring == nil || len(added)+len(removed) > min(len(ids)/2+1, maxChanges) {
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
