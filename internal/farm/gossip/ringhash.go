package gossip

import (
	"maps"
	"slices"
	"sync"
	"time"
)

// ringHashes tracks the members whose ring hash differs from this node's. Brief mismatches are normal after a ring
// change, so only persistent mismatches are reported.
type ringHashes struct {
	mu        sync.Mutex
	own       uint64
	different map[string]hashDifference
}

type hashDifference struct {
	hash                uint64
	firstSeen, lastSeen time.Time
}

func (a *ringHashes) get() uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.own
}

// set updates this node's ring hash. If the hash has changed, it clears all recorded mismatches, because members will
// report their hashes again.
func (a *ringHashes) set(hash uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if hash != a.own {
		a.own = hash
		clear(a.different)
	}
}

// observe compares a member's ring hash with this node's, and records or clears a mismatch. A zero hash matches any
// hash, because it means that the ring has not been built yet.
func (a *ringHashes) observe(id string, hash uint64, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if hash == a.own || hash == 0 || a.own == 0 {
		delete(a.different, id)
		return
	}

	d, ok := a.different[id]
	if !ok {
		d.firstSeen = now
	}
	d.hash = hash
	d.lastSeen = now
	a.different[id] = d
}

func (a *ringHashes) all() map[string]hashDifference {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.different)
}

// forget drops the members for which keep returns false.
func (a *ringHashes) forget(keep func(id string) bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.different, func(id string, _ hashDifference) bool { return !keep(id) })
}

// matching returns the sorted IDs of the members whose mismatch satisfies the keep function.
func (a *ringHashes) matching(keep func(hashDifference) bool) []string {
	different := a.all()
	maps.DeleteFunc(different, func(_ string, d hashDifference) bool { return !keep(d) })
	return slices.Sorted(maps.Keys(different))
}

// SetRingHash sets the hash of this node's ring (ring.View.Hash).
func (g *Gossip) SetRingHash(hash uint64) { g.ringHashes.set(hash) }

// ObserveRingHash records the ring hash in a member's request. It does not block.
func (g *Gossip) ObserveRingHash(id string, hash uint64) {
	if g.table.has(id) {
		g.ringHashes.observe(id, hash, time.Now())
	}
}

// OtherRings returns one live member's ID for each ring hash that differs from this node's. It considers only hashes
// reported since the local ring last changed. The result may be incomplete, because in a large farm most members never
// report their hash to this node.
func (g *Gossip) OtherRings() []string {
	byHash := make(map[uint64]string)
	for id, d := range g.ringHashes.all() {
		if m, _ := g.Member(id); m.Alive() && id != g.cfg.ID {
			byHash[d.hash] = id
		}
	}
	return slices.Collect(maps.Values(byHash))
}

// Disagreements returns the IDs of members whose ring has differed from this node's for at least Timings.DisagreeAfter.
// An operator should investigate these members.
func (g *Gossip) Disagreements() []string {
	return g.ringHashes.matching(func(d hashDifference) bool {
		return d.lastSeen.Sub(d.firstSeen) >= g.cfg.Timings.DisagreeAfter
	})
}
