package ring

import (
	"github.com/buraksezer/consistent"
	"github.com/cespare/xxhash/v2"
)

// These parameters and the partition count determine the owner of every blob. Changing them reassigns nearly all blobs
// in every farm; testdata/golden.txt guards against this.
const (
	loadFactor = 1.25
	// virtualNodes is kept low because buraksezer/consistent re-sorts all virtual nodes each time it adds a member. The
	// ring stays balanced anyway, because loadFactor caps each member's share of the partitions.
	virtualNodes = 20
)

// assignPartitions returns the owner of each partition. If ids is empty, every owner is "".
func assignPartitions(partitions int, ids []string) []string {
	owners := make([]string, partitions)
	if len(ids) == 0 {
		return owners
	}

	members := make([]consistent.Member, len(ids))
	for i, id := range ids {
		members[i] = memberID(id)
	}
	ring := consistent.New(members, consistent.Config{
		Hasher:            hasher{},
		PartitionCount:    partitions,
		ReplicationFactor: virtualNodes,
		Load:              loadFactor,
	})

	for p := range owners {
		owners[p] = ring.GetPartitionOwner(p).String()
	}
	return owners
}

// memberID implements consistent.Member.
type memberID string

// hasher implements consistent.Hasher using xxhash.
type hasher struct{}

func (n memberID) String() string { return string(n) }

func (hasher) Sum64(b []byte) uint64 { return xxhash.Sum64(b) }
