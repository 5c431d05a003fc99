package gossip

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// table contains all members, including this node, and whether they are in the ring. It uses neither network nor
// clock: callers pass the time.
type table struct {
	self     string
	holdDown time.Duration

	mu      sync.Mutex
	entries map[string]*tableEntry
}

// tableEntry is one member. It belongs to the ring while inRing is true.
type tableEntry struct {
	member member.Member // last announcement; State is Gone or Left for an absent member
	meta   []byte

	inRing         bool
	lastActive     member.Member // as it was when last active; the ring uses its zone and egress
	lastActiveMeta []byte
	inactiveSince  time.Time // start of the absence; zero: active
}

// newTable returns a table without members. self is the ID of this node, and holdDown how long an absent member stays in
// the ring.
func newTable(self string, holdDown time.Duration) *table {
	return &table{self: self, holdDown: holdDown, entries: make(map[string]*tableEntry)}
}

// update writes the announcement of a present member to the table, and updates the ring for its new state. A new BootID
// means that the member has restarted: its ring hash is then reset. It returns true when the member has changed.
func (t *table) update(m member.Member, meta []byte, now time.Time) (changed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[m.ID]
	if !ok {
		e = &tableEntry{inactiveSince: now}
		t.entries[m.ID] = e
	}
	m.RingHash, m.Since, m.GoneSince = e.member.RingHash, e.member.Since, time.Time{}
	if !ok || m.BootID != e.member.BootID {
		m.Since, m.RingHash = now, 0 // after a restart it has another ring
	}
	before, wasInRing := e.member, e.inRing
	e.member, e.meta = m, slices.Clone(meta)
	e.setState(m.State, now)
	return before != m || wasInRing != e.inRing
}

// setState adds an active member to the ring, and removes one that is draining or has left. A member that is joining or
// gone keeps its ring membership until the hold-down is over. setState also stores when the member became inactive.
func (e *tableEntry) setState(s member.State, now time.Time) {
	switch s {
	case member.Active:
		e.inRing, e.lastActive, e.lastActiveMeta, e.inactiveSince = true, e.member, e.meta, time.Time{}
		return
	case member.Draining, member.Left:
		e.inRing = false
	case member.Joining, member.Gone:
		// It stays in the ring until the hold-down is over.
	}
	if e.inactiveSince.IsZero() {
		e.inactiveSince = now
	}
}

// markGone marks a present member as absent: as Left if it was draining, and otherwise as Gone. A member that is Gone
// stays in the ring until its hold-down is over. It returns the member, or false and changes nothing when the member is
// unknown or already absent.
func (t *table) markGone(id string, now time.Time) (m member.Member, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[id]
	if !ok || !e.member.Alive() {
		return member.Member{}, false
	}
	if e.member.State == member.Active || e.inactiveSince.IsZero() {
		e.inactiveSince = now
	}
	if e.member.State == member.Draining {
		e.member.State = member.Left
	} else {
		e.member.State = member.Gone
	}
	e.member.GoneSince = now
	e.setState(e.member.State, now)
	return e.member, true
}

// markLeft marks an absent member as Left, and removes it from the ring. It returns false when the member is unknown or present.
func (t *table) markLeft(id string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[id]
	if !ok || e.member.Alive() {
		return false
	}
	e.member.State, e.inRing = member.Left, false
	return true
}

// restoreSelf puts this node back into the ring after a restart, because other members still have it there. m and meta
// are this node's entry from before the restart. It returns false, and changes nothing, when the hold-down is over, the
// node is already in the ring, or its state is no longer Joining.
func (t *table) restoreSelf(m member.Member, meta []byte, now time.Time) (changed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[m.ID]
	if !ok || e.inRing || e.member.State != member.Joining || !e.inactiveSince.IsZero() && now.Sub(e.inactiveSince) >= t.holdDown {
		return false
	}
	e.inRing, e.lastActive, e.lastActiveMeta = true, m, slices.Clone(meta)
	return true
}

// absentMember is a member that is gone or has left, as nodes exchange it.
type absentMember struct {
	member    member.Member
	meta      []byte
	absentFor time.Duration
	left      bool
}

// mergeAbsent merges another node's report about an absent member into the table. An unknown member is added to the ring as
// Gone, unless it has left. A known one that is present is not marked as absent. A known one that is Gone may become Left,
// or get an earlier end of its hold-down. A Joining member, also this node, regains its place in the ring unless it has
// left. Reports older than the hold-down are ignored. It returns true when the members or the ring have changed.
func (t *table) mergeAbsent(h absentMember, now time.Time) (changed bool) {
	if h.absentFor < 0 || h.absentFor >= t.holdDown {
		return false
	}
	if h.member.ID == t.self {
		return !h.left && t.restoreSelf(h.member, h.meta, now)
	}
	since := now.Add(-h.absentFor)
	t.mu.Lock()
	defer t.mu.Unlock()
	e, known := t.entries[h.member.ID]
	switch {
	case !known && !h.left:
		h.member.State, h.member.Since, h.member.GoneSince = member.Gone, since, since
		t.entries[h.member.ID] = &tableEntry{
			member: h.member, meta: h.meta, inRing: true,
			lastActive: h.member, lastActiveMeta: h.meta, inactiveSince: since,
		}
		return true
	case !known:
		return false
	case e.member.State == member.Gone && h.left && e.member.BootID == h.member.BootID:
		e.member.State, e.inRing = member.Left, false
		return true
	case e.member.State == member.Gone && !h.left && e.member.BootID == h.member.BootID && since.Before(e.inactiveSince):
		e.inactiveSince = since // so that the hold-down ends on all nodes at the same time
		return false
	case e.member.State == member.Joining && !e.inRing && !h.left:
		e.inRing, e.lastActive, e.lastActiveMeta, e.inactiveSince = true, h.member, h.meta, since
		return true
	}
	return false
}

// absent returns the members that this node announces as absent to other nodes: those that have left, and those that
// are in the ring but not active. Each comes with the time for which it has been inactive.
func (t *table) absent(now time.Time) []absentMember {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []absentMember
	for _, e := range t.entries {
		switch {
		case e.member.State == member.Left:
			out = append(out, absentMember{e.member, e.meta, now.Sub(e.inactiveSince), true})
		case e.inRing && e.member.State != member.Active:
			out = append(out, absentMember{e.lastActive, e.lastActiveMeta, now.Sub(e.inactiveSince), false})
		}
	}
	return out
}

// expire ends the hold-down of members that have been inactive for too long: absent members are removed, and present
// ones lose their place in the ring. changed is true when there was such a member. next is the end of the next
// hold-down, or the zero time when there is none.
func (t *table) expire(now time.Time) (changed bool, next time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, e := range t.entries {
		if e.inactiveSince.IsZero() {
			continue
		}
		end := e.inactiveSince.Add(t.holdDown)
		switch {
		case end.After(now):
			if e.inRing || !e.member.Alive() {
				next = earliest(next, end)
			}
		case !e.member.Alive():
			delete(t.entries, id)
			changed = true
		case e.inRing:
			e.inRing = false
			changed = true
		}
	}
	return changed, next
}

// earliest returns the earlier one of two times. A zero time a means that there is none yet.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || b.Before(a) {
		return b
	}
	return a
}

// members returns all members of the farm that this node knows, also absent ones, sorted by ID.
func (t *table) members() []member.Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]member.Member, 0, len(t.entries))
	for _, e := range t.entries {
		out = append(out, e.member)
	}
	slices.SortFunc(out, func(a, b member.Member) int { return strings.Compare(a.ID, b.ID) })
	return out
}

// ring returns the members that are in the ring, also absent ones during their hold-down, sorted by ID. Zone and Egress
// have the values from when the member was last active.
func (t *table) ring() []member.Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	var out []member.Member
	for _, id := range slices.Sorted(maps.Keys(t.entries)) {
		if e := t.entries[id]; e.inRing {
			m := e.member
			m.Zone, m.Egress = e.lastActive.Zone, e.lastActive.Egress
			out = append(out, m)
		}
	}
	return out
}

// member returns the member with that ID, also an absent one. The result is false when there is none.
func (t *table) member(id string) (member.Member, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[id]
	if !ok {
		return member.Member{}, false
	}
	return e.member, true
}

// removeIf deletes the members for whose ID remove returns true, also from the ring. It returns the deleted members.
func (t *table) removeIf(remove func(id string) bool) []member.Member {
	var out []member.Member
	for _, m := range t.members() {
		if !remove(m.ID) {
			continue
		}
		t.mu.Lock()
		delete(t.entries, m.ID)
		t.mu.Unlock()
		out = append(out, m)
	}
	return out
}

// setRingHash stores the ring hash that a member has reported.
func (t *table) setRingHash(id string, hash uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e, ok := t.entries[id]; ok {
		e.member.RingHash = hash
	}
}
