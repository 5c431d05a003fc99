// Package ring determines which member of the farm owns a digest. A [Builder] creates an immutable [View] of the ring
// after each membership change. Start reading at [View.Owner].
//
// Each digest maps to one of a fixed number of partitions, and each partition is assigned to one member. The assignment
// uses consistent hashing with bounded loads (buraksezer/consistent with xxhash). Nodes with the same member list
// compute the same ring, regardless of join order.
//
// Only the 128 members with the lowest ID hashes own partitions. Similarly, only 32 members per zone act as gateways,
// which fetch blobs for their zone (ADR 27). These limits keep the ring cheap to build in a large farm, and mean that
// adding a member rarely reassigns partitions.
//
// A blob's owner fetches it from the upstream, so only members with egress (upstream access) own partitions. If no
// member has egress, all members are eligible, because they may still have the blob cached.
//
// Rendezvous hashing (see [Key]) is used to choose a successor for an unreachable owner, a gateway for a zone, or an
// owner from a subset of the members. These choices are computed on each lookup, so they can skip unreachable members
// without rebuilding the ring.
//
// Builder and View are safe for concurrent use.
package ring

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// Limits on the number of partition owners and of gateways per zone. All nodes in a farm must use the same values.
const (
	maxOwners   = 128
	maxGateways = 32
)

// DefaultPartitions is a partition count suitable for farms of any size. A farm's partition count must never change,
// because that would reassign nearly every blob.
const DefaultPartitions = 4096

// Builder creates a View for each set of members.
type Builder struct {
	partitions int

	updateMu sync.Mutex // serializes Update
	view     atomic.Pointer[View]
}

// NewBuilder returns a Builder without members. It panics when partitions is below 1.
func NewBuilder(partitions int) *Builder {
	if partitions < 1 {
		panic(fmt.Sprintf("ring: invalid partition count %d", partitions))
	}
	b := &Builder{partitions: partitions}
	b.view.Store(b.newView(nil, 0))
	return b
}

// View returns the result of the last Update, or an empty View if Update has not been called. It never blocks.
func (b *Builder) View() *View { return b.view.Load() }

// Update computes the View for members, stores it as the current View and returns it. If the members' IDs, zones and
// egress settings are unchanged, it returns the existing View.
//
// The order of members does not matter. Members without an ID are ignored, and duplicate IDs are resolved the same way
// on every node.
func (b *Builder) Update(members []member.Member) *View {
	nodes := normalize(members)

	b.updateMu.Lock()
	defer b.updateMu.Unlock()

	before := b.View()
	if slices.Equal(nodes, before.members) {
		return before
	}

	v := b.newView(nodes, before.epoch+1)
	b.view.Store(v)
	return v
}

// newView returns a View of members, which must already be normalized.
func (b *Builder) newView(members []node, epoch uint64) *View {
	v := &View{partitions: b.partitions, members: members, epoch: epoch, ranked: rank(members)}
	v.table = sync.OnceValue(func() []string { return assignPartitions(v.partitions, v.Owners()) })
	v.hash = v.computeHash()
	return v
}

// rank returns the members sorted by ID hash. Members earlier in this order are preferred as owners and gateways.
func rank(members []node) []*node {
	ranked := make([]*node, len(members))
	for i := range members {
		ranked[i] = &members[i]
	}

	slices.SortFunc(ranked, func(a, b *node) int {
		if a.hash != b.hash {
			return cmp.Compare(a.hash, b.hash)
		}
		return cmp.Compare(a.ID, b.ID)
	})
	return ranked
}

// A node holds the member fields that affect the ring.
type node struct {
	ID, Zone string
	Egress   bool
	hash     uint64
}

func (n node) member() member.Member { return member.Member{ID: n.ID, Zone: n.Zone, Egress: n.Egress} }

// normalize returns the members sorted by ID, without duplicates and without members that have no ID.
func normalize(members []member.Member) []node {
	kept := make([]node, 0, len(members))
	for _, m := range members {
		if m.ID != "" {
			kept = append(kept, node{ID: m.ID, Zone: m.Zone, Egress: m.Egress, hash: xxhash.Sum64String(m.ID)})
		}
	}

	slices.SortFunc(kept, func(a, b node) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Zone, b.Zone), compareBool(a.Egress, b.Egress))
	})
	return slices.CompactFunc(kept, func(a, b node) bool { return a.ID == b.ID })
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	default:
		return -1
	}
}
