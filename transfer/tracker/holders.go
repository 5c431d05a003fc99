package tracker

import (
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

const (
	// maxAnnounced is how many digests one message carries, and how many partial blobs one member may announce.
	maxAnnounced = 4096
	// maxBlobs is how many blobs of one member are remembered. A member announces to each owner only that owner's share.
	maxBlobs = 1 << 17
	// enoughHolders is how many ordinary members must have announced a blob before another one may evict it. A member may
	// announce blobs that it does not have.
	enoughHolders = 3
	// partFor is how long an announced part of a blob counts. Nodes keep partial blobs for about a day.
	partFor = 24 * time.Hour
	// settleWithin is how long an owner waits for the announcements of all members after the ring has changed.
	settleWithin = 30 * time.Second
	// pruneEvery is how often outdated entries are removed.
	pruneEvery = 10 * time.Second
)

// holders is what this node knows, as an owner, of which member has which blob. Nothing of it is stored on disk: the members
// announce everything again when the ring or the owner's boot id changes.
type holders struct {
	trusted func(id string) bool
	self    member.Member
	members Members
	store   *blobstore.Store

	mu       sync.Mutex
	byDigest map[oci.Digest][]string
	byNode   map[string]*inventory
	doubts   map[liar]string                     // holders that, according to one ordinary member, do not have a blob, and that member
	parts    map[oci.Digest]map[string]time.Time // members that have announced a part, and until when that counts
	clock    uint64                              // counts announcements, to find what a full announcement leaves out

	ringHash uint64    // the current ring
	since    time.Time // when it became so
	settled  bool      // all members have announced their blobs since, or have had time to
	pruned   uint64    // hash of the ring for which foreign entries were removed last
	pruneAt  time.Time
}

// An inventory is what one member has announced.
type inventory struct {
	whole map[oci.Digest]uint64 // and when, by holders.clock
	parts []oci.Digest
	begun uint64 // when its current full announcement began
	life  life   // of its last complete announcement
}

// A life is one run of a member together with the ring that it used.
type life struct {
	boot string
	ring uint64
}

func newHolders(self member.Member, members Members, store *blobstore.Store, trusted func(id string) bool) *holders {
	return &holders{
		trusted: trusted, self: self, members: members, store: store, since: time.Now(), doubts: make(map[liar]string),
		byDigest: make(map[oci.Digest][]string), byNode: make(map[string]*inventory),
		parts: make(map[oci.Digest]map[string]time.Time),
	}
}

// find returns at most limit members, alive or not, that have the whole blob, without this node and those in without.
func (h *holders) find(d oci.Digest, without []string, limit int) []string {
	h.mu.Lock()
	ids := slices.Clone(h.byDigest[d])
	h.mu.Unlock()
	ids = slices.DeleteFunc(ids, func(id string) bool {
		_, ok := h.members.Lookup(id)
		return !ok || id == h.self.ID || slices.Contains(without, id)
	})
	return ids[:min(len(ids), limit)]
}

// withPart returns the members that have announced a part of a blob within partFor.
func (h *holders) withPart(d oci.Digest) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var ids []string
	for id, until := range h.parts[d] {
		if time.Now().Before(until) {
			ids = append(ids, id)
		}
	}
	return ids
}

// addPart records for partFor that a member has a part of a blob. It does nothing when maxAnnounced parts of the member are
// recorded already.
func (h *holders) addPart(d oci.Digest, id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	i := h.inventory(id)
	if _, ok := h.parts[d][id]; !ok {
		if len(i.parts) >= maxAnnounced {
			return
		}
		i.parts = append(i.parts, d)
	}
	h.putPart(d, id)
}

// putPart records for partFor that a member has a part of a blob, without a limit. The caller holds mu.
func (h *holders) putPart(d oci.Digest, id string) {
	if h.parts[d] == nil {
		h.parts[d] = make(map[string]time.Time)
	}
	h.parts[d][id] = time.Now().Add(partFor)
}

// dropPart removes the record that a member has a part of a blob. The caller holds mu.
func (h *holders) dropPart(d oci.Digest, id string) {
	if delete(h.parts[d], id); len(h.parts[d]) == 0 {
		delete(h.parts, d)
	}
}

// inventory returns the record of a member and creates it if necessary. The caller holds mu.
func (h *holders) inventory(id string) *inventory {
	i := h.byNode[id]
	if i == nil {
		i = &inventory{whole: make(map[oci.Digest]uint64)}
		h.byNode[id] = i
	}
	return i
}

// add notes that a member has the whole blob.
func (h *holders) add(d oci.Digest, id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.put(d, id)
}

// put records that a member has the whole blob, in place of any record of a part. It does nothing when maxBlobs of the member
// are recorded already. The caller holds mu.
func (h *holders) put(d oci.Digest, id string) {
	i := h.inventory(id)
	if _, ok := i.whole[d]; !ok && len(i.whole) >= maxBlobs {
		return
	}
	h.clock++
	i.whole[d] = h.clock
	h.dropPart(d, id)
	if !slices.Contains(h.byDigest[d], id) {
		h.byDigest[d] = append(h.byDigest[d], id)
	}
}

// remove notes that members do not have the whole blob.
func (h *holders) remove(d oci.Digest, ids ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, id := range ids {
		h.drop(d, id)
	}
}

// doubt notes that, according to the ordinary member by, another member does not have the whole blob. The second member that
// says so removes the holder, and doubt returns true. For a member that is no recorded holder, doubt does nothing and returns
// false.
func (h *holders) doubt(d oci.Digest, id, by string) (removed bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !slices.Contains(h.byDigest[d], id) {
		return false
	}
	if first, ok := h.doubts[liar{d, id}]; !ok || first == by {
		h.doubts[liar{d, id}] = by
		return false
	}
	h.drop(d, id)
	return true
}

// drop deletes the record that a member has the whole blob, and all doubts about it. The caller holds mu.
func (h *holders) drop(d oci.Digest, id string) {
	delete(h.doubts, liar{d, id})
	if i := h.byNode[id]; i != nil {
		delete(i.whole, d)
	}
	h.byDigest[d] = slices.DeleteFunc(h.byDigest[d], func(have string) bool { return have == id })
	if len(h.byDigest[d]) == 0 {
		delete(h.byDigest, d)
	}
}

// isSettled reports whether this node knows all holders of the blobs that it owns. It does when all members in others have
// announced their blobs since the ring got this hash, or have had settleWithin to do so. The result then stays true until the
// ring changes. A ring with another hash than in the last call counts as changed now.
func (h *holders) isSettled(others []member.Member, ringHash uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.noteRing(ringHash)
	if h.settled {
		return true
	}
	if time.Since(h.since) < settleWithin {
		for _, m := range others {
			if i := h.byNode[m.ID]; i == nil || i.life != (life{m.BootID, ringHash}) {
				return false
			}
		}
	}
	h.settled = true
	return true
}

// noteRing notes the hash of the current ring. After a change the announcements are incomplete. The caller holds mu.
func (h *holders) noteRing(hash uint64) {
	if hash != h.ringHash {
		h.ringHash, h.since, h.settled = hash, time.Now(), false
	}
}

// An announcement is one message in which a member says what it has.
type announcement struct {
	node                  string
	life                  life
	first, last           bool // of a full announcement
	whole, parts, dropped []oci.Digest
}

// announced stores one message of an announcement. A full announcement consists of several; after its last one, blobs and
// parts that the member has not named are deleted. It counts for isSettled only when the member used the current ring,
// whose hash is ringHash.
func (h *holders) announced(ringHash uint64, a announcement) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.noteRing(ringHash)
	i := h.inventory(a.node)
	if a.first {
		h.clock++
		i.begun = h.clock
	}
	for _, d := range a.whole {
		h.put(d, a.node)
	}
	for _, d := range a.dropped {
		h.drop(d, a.node)
		h.dropPart(d, a.node)
	}
	if !a.last {
		return
	}
	for d, at := range i.whole {
		if at < i.begun {
			h.drop(d, a.node)
		}
	}
	for _, d := range i.parts {
		h.dropPart(d, a.node)
	}
	i.parts = a.parts
	for _, d := range a.parts {
		h.putPart(d, a.node)
	}
	if a.life.ring == ringHash {
		i.life = a.life
	}
}

// prune removes the records of members that have left, and expired parts. When the ring has not changed for settleWithin, it
// also removes blobs that other nodes own now. It does nothing within pruneEvery of the last call that did something.
func (h *holders) prune(view *ring.View) {
	left := h.goneMembers()
	h.mu.Lock()
	defer h.mu.Unlock()
	now := time.Now()
	h.noteRing(view.Hash())
	if now.Before(h.pruneAt) {
		return
	}
	h.pruneAt = now.Add(pruneEvery)
	for _, id := range left {
		h.forgetMember(id)
	}
	h.dropExpired(now)
	if h.ringHash == h.pruned || now.Sub(h.since) < settleWithin {
		return
	}
	h.pruned = h.ringHash
	for d, ids := range h.byDigest {
		if !h.owns(view, d) {
			for _, id := range slices.Clone(ids) {
				h.drop(d, id)
			}
		}
	}
	for d := range h.parts {
		if !h.owns(view, d) {
			delete(h.parts, d)
		}
	}
}

// goneMembers returns the nodes that have left the farm and whose blobs are still recorded.
func (h *holders) goneMembers() []string {
	h.mu.Lock()
	ids := make([]string, 0, len(h.byNode))
	for id := range h.byNode {
		ids = append(ids, id)
	}
	h.mu.Unlock()
	return slices.DeleteFunc(ids, func(id string) bool {
		_, ok := h.members.Lookup(id)
		return ok
	})
}

// dropExpired deletes the records of parts that were announced more than partFor ago. The caller holds mu.
func (h *holders) dropExpired(now time.Time) {
	for d, by := range h.parts {
		for id, until := range by {
			if now.After(until) {
				h.dropPart(d, id)
			}
		}
	}
	for id, i := range h.byNode {
		i.parts = slices.DeleteFunc(i.parts, func(d oci.Digest) bool {
			_, counts := h.parts[d][id]
			return !counts
		})
	}
}

// owns reports whether this node owns d, for the farm or for its zone.
func (h *holders) owns(view *ring.View, d oci.Digest) bool {
	return view.Owner(d) == h.self.ID || view.ZoneOwner(d, h.self.Zone) == h.self.ID
}

// forgetMember deletes all records of the blobs and parts that a member has. The caller holds mu.
func (h *holders) forgetMember(id string) {
	i := h.byNode[id]
	if i == nil {
		return
	}
	for d := range i.whole {
		h.drop(d, id)
	}
	for _, d := range i.parts {
		h.dropPart(d, id)
	}
	delete(h.byNode, id)
}

// release returns those of the blobs that the member id may evict, because other live members have them. The member no longer
// counts as a holder of these, so that two holders never evict the last two copies together.
func (h *holders) release(id string, digests []oci.Digest) []oci.Digest {
	var may []oci.Digest
	for _, d := range digests {
		h.mu.Lock()
		if h.hasOther(d, id) {
			may = append(may, d)
			h.drop(d, id)
		}
		h.mu.Unlock()
	}
	return may
}

// hasOther reports whether the farm keeps d without the member id. It does when this node has the blob in its store, when a
// live trusted node has announced it, or when enoughHolders live ordinary members have. The caller holds mu.
func (h *holders) hasOther(d oci.Digest, id string) bool {
	ordinary := 0
	for _, other := range h.byDigest[d] {
		if m, ok := h.members.Lookup(other); !ok || !m.Alive() || other == id {
			continue
		}
		if ordinary++; ordinary == enoughHolders || h.trusted(other) {
			return true
		}
	}
	if id == h.self.ID {
		return false
	}
	_, err := h.store.Stat(d)
	return err == nil
}
