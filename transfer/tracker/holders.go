package tracker

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

const (
	// maxAnnounced limits the digests per message and the partial blobs recorded per member.
	maxAnnounced = 4096
	// maxSampled is the size of a sample of holders. It is twice the number of nodes that register directly with one
	// parent, so that a sample can show that the holders outnumber them.
	maxSampled = 64
	// partialTTL is how long the announcement of a partial blob is valid. Nodes keep partial blobs for about a day.
	partialTTL = 24 * time.Hour
	// pruneInterval is how often outdated records are removed.
	pruneInterval = 10 * time.Second
)

// holders maps each blob that this node owns to the members that have it. It is kept only in memory, because members
// announce their blobs again to a new or restarted owner.
type holders struct {
	self   member.Member
	isGone func(id string) bool

	mu       sync.Mutex
	byDigest map[oci.Digest][]string // the members that have the whole blob
	byNode   map[string]*inventory
	clock    uint64 // logical clock for detecting blobs omitted from a full announcement

	view     *ring.View // the current ring; nil at first
	previous *ring.View // the ring before the latest changes; may be nil
	since    time.Time  // time of the last ring change
	pruned   uint64     // ring hash at the last call to dropForeign
	pruneAt  time.Time
}

// An inventory holds the blobs that one member has announced.
type inventory struct {
	whole      map[oci.Digest]uint64    // value of holders.clock when each blob was announced
	partial    map[oci.Digest]time.Time // expiry time of each partial blob
	begun      uint64                   // value of holders.clock when the current full announcement began
	boot       string                   // member's boot ID at its last announcement
	updated    time.Time
	generation generation // zero until a full announcement completes
}

// isOutdated reports whether m has restarted since its last announcement. In a large farm, a node that restarts with an
// empty cache announces nothing, so without this check its old inventory would remain in use.
//
// A different boot ID does not prove that the inventory is outdated, because an announcement can arrive before gossip
// reports the restart. isOutdated therefore also compares times.
func (i *inventory) isOutdated(m member.Member) bool {
	return i.boot != m.BootID && m.Since.After(i.updated)
}

// A generation identifies one boot of a member and the ring it used.
type generation struct {
	boot string
	ring uint64
}

func newHolders(self member.Member, isGone func(id string) bool) *holders {
	return &holders{
		self:     self,
		isGone:   isGone,
		since:    time.Now(),
		byDigest: make(map[oci.Digest][]string),
		byNode:   make(map[string]*inventory),
	}
}

// find returns up to limit live peers that have the whole blob and satisfy accept.
func (h *holders) find(d oci.Digest, limit int, accept func(id string) bool) []string {
	h.mu.Lock()
	defer h.mu.Unlock()

	var ids []string
	for _, id := range h.byDigest[d] {
		if len(ids) == limit {
			break
		}
		if id != h.self.ID && !h.isGone(id) && accept(id) {
			ids = append(ids, id)
		}
	}

	return ids
}

// sample draws up to maxSampled peers that have the whole blob, and returns those that are live and satisfy accept.
func (h *holders) sample(d oci.Digest, accept func(id string) bool) []string {
	h.mu.Lock()
	defer h.mu.Unlock()

	// Shuffle only the start of the list, and record the swaps separately, because find depends on the list's order.
	all := h.byDigest[d]
	swapped := map[int]string{}
	var ids []string
	for i := range min(len(all), maxSampled) {
		j := i + rand.IntN(len(all)-i)
		id := cmp.Or(swapped[j], all[j])
		swapped[j] = cmp.Or(swapped[i], all[i])

		if id != h.self.ID && !h.isGone(id) && accept(id) {
			ids = append(ids, id)
		}
	}

	return ids
}

// withPartial returns up to maxQueried members that recently announced a partial copy of d.
func (h *holders) withPartial(d oci.Digest) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var ids []string
	now := time.Now()
	for id, i := range h.byNode {
		if len(ids) < maxQueried && now.Before(i.partial[d]) {
			ids = append(ids, id)
		}
	}
	return ids
}

// addPartial records that a member has part of a blob. The record expires after partialTTL.
func (h *holders) addPartial(d oci.Digest, id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if i := h.inventory(id); len(i.partial) < maxAnnounced {
		i.partial[d] = time.Now().Add(partialTTL)
	}
}

// inventory returns a member's inventory, creating it if necessary. The caller holds mu.
func (h *holders) inventory(id string) *inventory {
	i := h.byNode[id]
	if i == nil {
		i = &inventory{whole: make(map[oci.Digest]uint64), partial: make(map[oci.Digest]time.Time)}
		i.updated = time.Now()
		h.byNode[id] = i
	}
	return i
}

// add records that a member has the whole blob.
func (h *holders) add(d oci.Digest, id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.put(d, id)
}

// put is like add, but the caller holds mu.
func (h *holders) put(d oci.Digest, id string) {
	i := h.inventory(id)
	if _, known := i.whole[d]; !known {
		h.byDigest[d] = append(h.byDigest[d], id)
	}

	h.clock++
	i.whole[d] = h.clock
	i.updated = time.Now()
	delete(i.partial, d)
}

func (h *holders) remove(d oci.Digest, ids ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, id := range ids {
		h.drop(d, id)
	}
}

// drop removes one member from the blob's holders. The caller holds mu.
func (h *holders) drop(d oci.Digest, id string) {
	i := h.byNode[id]
	if i == nil || i.whole[d] == 0 {
		return
	}
	delete(i.whole, d)
	h.byDigest[d] = slices.DeleteFunc(h.byDigest[d], func(other string) bool { return other == id })
	if len(h.byDigest[d]) == 0 {
		delete(h.byDigest, d)
	}
}

// unannounced returns the members in others that have not announced their blobs for the current ring. An owner must
// query them before downloading from the upstream.
//
// Once both the ring and a member are older than timing.Settle, the member is assumed to have nothing to announce,
// because querying it would delay every cold pull. This timeout does not apply if ringsDiffer is set, because the
// member may be announcing to other owners.
func (h *holders) unannounced(others []member.Member, view *ring.View, ringsDiffer bool) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.recordRing(view)
	newRing := time.Since(h.since) < timing.Settle

	var ids []string
	for _, m := range others {
		if i := h.byNode[m.ID]; i != nil && i.generation == (generation{m.BootID, view.Hash()}) {
			continue
		}
		newMember := time.Since(m.Since) < timing.Settle
		if newRing || newMember || ringsDiffer {
			ids = append(ids, m.ID)
		}
	}

	return ids
}

// recordRing records the current ring. The caller holds mu.
func (h *holders) recordRing(view *ring.View) {
	if h.view != nil && h.view.Hash() != view.Hash() {
		if h.previous == nil || time.Since(h.since) >= timing.Settle {
			h.previous = h.view
		}
		h.since = time.Now()
	}
	h.view = view
}

// previousOwner returns the owner of d before the latest ring changes, or "" if the ring has not changed.
func (h *holders) previousOwner(d oci.Digest) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.previous == nil {
		return ""
	}
	return h.previous.Owner(d)
}

// An announcement is one message listing a member's blobs.
type announcement struct {
	node                    string
	generation              generation
	first, last             bool // mark the start and end of a full announcement
	whole, partial, dropped []oci.Digest
}

// applyAnnouncement applies one announcement message, given this node's ring. A full announcement may span several
// messages. After the last message, the sender's unlisted blobs are removed.
func (h *holders) applyAnnouncement(view *ring.View, a announcement) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.recordRing(view)

	i := h.inventory(a.node)
	i.boot = a.generation.boot
	i.updated = time.Now()
	if a.generation != i.generation {
		i.generation = generation{}
	}

	if a.first {
		h.clock++
		i.begun = h.clock
	}
	for _, d := range a.whole {
		h.put(d, a.node)
	}
	for _, d := range a.dropped {
		h.drop(d, a.node)
		delete(i.partial, d)
	}

	if !a.last {
		return
	}
	for d, at := range i.whole {
		if at < i.begun {
			h.drop(d, a.node)
		}
	}

	clear(i.partial)
	for _, d := range a.partial {
		i.partial[d] = time.Now().Add(partialTTL)
	}

	if a.generation.ring == view.Hash() {
		i.generation = a.generation
	}
}

// prune removes outdated records, at most once per pruneInterval. It drops members that have restarted or permanently
// left the ring, partial blobs that have expired, and blobs that other nodes now own.
func (h *holders) prune(p placement, lookup func(id string) (member.Member, bool)) {
	view := p.view
	h.mu.Lock()
	defer h.mu.Unlock()

	now := time.Now()
	h.recordRing(view)
	if now.Before(h.pruneAt) {
		return
	}
	h.pruneAt = now.Add(pruneInterval)

	for id, i := range h.byNode {
		maps.DeleteFunc(i.partial, func(_ oci.Digest, until time.Time) bool { return now.After(until) })
		_, onRing := view.Member(id)
		hasLeft := !onRing && h.isGone(id)
		if m, _ := lookup(id); !hasLeft && !i.isOutdated(m) {
			continue
		}

		for d := range i.whole {
			h.drop(d, id)
		}
		delete(h.byNode, id)
	}

	// Delay the cleanup after a ring change, because peers may still route requests using the old ring.
	if h.pruned != view.Hash() && now.Sub(h.since) >= timing.Settle {
		h.pruned = view.Hash()
		h.dropForeign(p)
	}
}

// dropForeign removes the blobs that this node does not own. The caller holds mu.
func (h *holders) dropForeign(p placement) {
	isForeign := func(d oci.Digest) bool { return p.owner(d) != h.self.ID }
	for id, i := range h.byNode {
		maps.DeleteFunc(i.partial, func(d oci.Digest, _ time.Time) bool { return isForeign(d) })
		for d := range i.whole {
			if isForeign(d) {
				h.drop(d, id)
			}
		}
	}
}

// release reports whether member id may evict a blob, which requires that another live node has a copy. storedHere
// indicates that this node has one. When release returns true, it also removes id as a holder, so that the last two
// holders never evict their copies concurrently.
func (h *holders) release(d oci.Digest, id string, storedHere bool) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	elsewhere := slices.ContainsFunc(h.byDigest[d], func(other string) bool { return other != id && !h.isGone(other) })
	if !elsewhere && !storedHere {
		return false
	}
	h.drop(d, id)
	return true
}
