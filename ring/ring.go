// Package ring determines which member of the farm owns a digest.
//
// A digest belongs to one of a fixed number of partitions, and each partition to one member. The assignment is
// consistent hashing with bounded loads, computed by buraksezer/consistent with xxhash. The same members give the
// same ring on every node, in whatever order they joined. A [Builder] follows the farm's members and creates an
// immutable [View] after every change.
//
// The owner of a blob fetches it from the upstream. A member without egress cannot reach an upstream, so it owns
// nothing while any member has egress. If no member has egress, all members share the ring: they may still hold the
// blob.
//
// When an owner is lost, its successor is the owner on the ring without it ([View.OwnerWithout]). This is not the
// next member on the circle.
//
// Package gossip determines who is a member. Builder and View are safe for concurrent use.
package ring

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// DefaultPartitions is a number of partitions for farms of one to a thousand nodes. It must never change during a
// farm's life, because another number moves every blob.
const DefaultPartitions = 16384

// Builder creates a View for each set of members.
type Builder struct {
	partitions int
	ring       *partitionRing // of the members that may be owners

	zonesMu sync.Mutex
	zones   map[string]*partitionRing

	updateMu sync.Mutex // held by Update; View does not need it
	view     atomic.Pointer[View]
}

// NewBuilder returns a Builder without members. It panics when partitions is below 1.
func NewBuilder(partitions int) *Builder {
	if partitions < 1 {
		panic(fmt.Sprintf("ring: %d partitions", partitions))
	}
	b := &Builder{
		partitions: partitions,
		ring:       newPartitionRing(partitions),
		zones:      make(map[string]*partitionRing),
	}
	b.view.Store(b.newView(nil, 0))
	return b
}

// View returns the result of the last Update, or a View without members. It never blocks.
func (b *Builder) View() *View { return b.view.Load() }

// Update computes the View for the given members, in any order, makes it the current one and returns it. It ignores
// members without an ID. If several members have the same ID, it uses one of them, the same on every node. When no ID,
// zone or egress has changed, it returns the current View. It takes milliseconds when one member has changed, and
// seconds for the first call with a thousand members.
func (b *Builder) Update(members []member.Member) *View {
	members = normalize(members)
	b.updateMu.Lock()
	defer b.updateMu.Unlock()
	before := b.View()
	if slices.Equal(members, before.members) {
		return before
	}
	v := b.newView(members, before.epoch+1)
	b.view.Store(v)
	b.dropUnusedZones(members)
	return v
}

// newView computes the partition table and the hash for members, which normalize must have returned, and returns them
// as a View with that epoch.
func (b *Builder) newView(members []member.Member, epoch uint64) *View {
	v := &View{
		builder: b,
		members: members,
		epoch:   epoch,
		whole:   b.ring.table(owners(members)),
	}
	v.hash = viewHash(v.whole, members)
	return v
}

// zone returns the ring of the members in one zone. If there is none yet, it creates an empty one.
func (b *Builder) zone(name string) *partitionRing {
	b.zonesMu.Lock()
	defer b.zonesMu.Unlock()
	s, ok := b.zones[name]
	if !ok {
		s = newPartitionRing(b.partitions)
		b.zones[name] = s
	}
	return s
}

// dropUnusedZones deletes the cached rings of all zones in which none of members is.
func (b *Builder) dropUnusedZones(members []member.Member) {
	used := make(map[string]bool)
	for _, m := range members {
		used[m.Zone] = true
	}
	b.zonesMu.Lock()
	defer b.zonesMu.Unlock()
	for name := range b.zones {
		if !used[name] {
			delete(b.zones, name)
		}
	}
}

// normalize returns the members sorted by ID, without duplicates and without members that have no ID. It keeps only the fields
// that the ring depends on, so that a change of any other field does not change the View.
func normalize(members []member.Member) []member.Member {
	kept := make([]member.Member, 0, len(members))
	for _, m := range members {
		if m.ID != "" {
			kept = append(kept, member.Member{ID: m.ID, Zone: m.Zone, Egress: m.Egress})
		}
	}
	slices.SortFunc(kept, compareMembers)
	return slices.CompactFunc(kept, func(a, b member.Member) bool { return a.ID == b.ID })
}

// compareMembers orders members by ID, then by zone, then by egress.
func compareMembers(a, b member.Member) int {
	return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Zone, b.Zone), compareBool(a.Egress, b.Egress))
}

// compareBool orders false before true.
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

// owners returns the IDs of the members that may own partitions: those with egress, or all members when none has
// egress.
func owners(members []member.Member) []string {
	var all, egress []string
	for _, m := range members {
		all = append(all, m.ID)
		if m.Egress {
			egress = append(egress, m.ID)
		}
	}
	if len(egress) == 0 {
		return all
	}
	return egress
}
