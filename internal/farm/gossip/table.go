package gossip

import (
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// table tracks all members, including this node, and their ring membership. It does no I/O, and callers supply the
// current time.
type table struct {
	holdDown time.Duration

	mu      sync.Mutex
	entries map[string]*tableEntry
	sorted  []*tableEntry // the same entries, sorted by ID
	// snapshot is the result of members, or nil if the table may have changed since the last call.
	snapshot []member.Member
}

type tableEntry struct {
	member        member.Member // last announcement; State is Gone or Left for an absent member
	inactiveSince time.Time     // start of the hold-down; zero for an active member

	inRing bool
	// zone and egress hold the member's values from when it was last active.
	zone   string
	egress bool
}

func (e *tableEntry) enterRing(as member.Member) {
	e.inRing = true
	e.zone = as.Zone
	e.egress = as.Egress
}

// ringMember returns the member with the Zone and Egress that it had when it was last active.
func (e *tableEntry) ringMember() member.Member {
	m := e.member
	m.Zone = e.zone
	m.Egress = e.egress
	return m
}

func newTable(holdDown time.Duration) *table {
	return &table{holdDown: holdDown, entries: make(map[string]*tableEntry)}
}

// lockForUpdate locks mu and discards the snapshot. Every method that changes the entries must use it.
func (t *table) lockForUpdate() {
	t.mu.Lock()
	t.snapshot = nil
}

// insert adds an entry. The caller must hold mu, and must set e.member before releasing it.
func (t *table) insert(id string, e *tableEntry) {
	t.entries[id] = e
	t.sorted = slices.Insert(t.sorted, t.position(id), e)
}

// delete removes the entry for id, which must exist. The caller must hold mu.
func (t *table) delete(id string) {
	delete(t.entries, id)
	i := t.position(id)
	t.sorted = slices.Delete(t.sorted, i, i+1)
}

func (t *table) position(id string) int {
	i, _ := slices.BinarySearchFunc(t.sorted, id, func(e *tableEntry, id string) int {
		return strings.Compare(e.member.ID, id)
	})
	return i
}

// update records a live member's announcement and returns the member's previous state. Active members enter the ring,
// and draining members leave it. A restarted member that is still joining stays in the ring until its hold-down
// expires.
func (t *table) update(m member.Member, now time.Time) (before member.Member) {
	t.lockForUpdate()
	defer t.mu.Unlock()

	e, known := t.entries[m.ID]
	if !known {
		e = &tableEntry{}
		t.insert(m.ID, e)
	}

	before = e.member
	m.Since = before.Since
	m.GoneSince = time.Time{}
	if !known || m.BootID != before.BootID {
		m.Since = now
	}
	e.member = m

	if m.State == member.Active {
		e.enterRing(m)
		e.inactiveSince = time.Time{}
		return before
	}

	if m.State == member.Draining {
		e.inRing = false
	}
	if e.inactiveSince.IsZero() {
		e.inactiveSince = now
	}
	return before
}

// markGone marks a live member as Gone, or as Left if it was draining. It returns false if the member is unknown or
// already absent.
func (t *table) markGone(id string, now time.Time) (member.Member, bool) {
	t.lockForUpdate()
	defer t.mu.Unlock()

	e, ok := t.entries[id]
	if !ok || !e.member.Alive() {
		return member.Member{}, false
	}

	// Don't restart the hold-down for a joining member. Otherwise, a node in a crash loop would stay in the ring
	// forever.
	holdDownRuns := e.inRing && e.member.State == member.Joining
	if !holdDownRuns {
		e.inactiveSince = now
	}

	if e.member.State == member.Draining {
		e.member.State = member.Left
	} else {
		e.member.State = member.Gone
	}
	e.member.GoneSince = now
	return e.member, true
}

// markLeft marks a Gone member as Left and removes it from the ring. It returns false if the member is unknown or in
// another state.
func (t *table) markLeft(id string) bool {
	t.lockForUpdate()
	defer t.mu.Unlock()

	e, ok := t.entries[id]
	if !ok || e.member.State != member.Gone {
		return false
	}

	e.member.State = member.Left
	e.inRing = false
	return true
}

// An absentMember describes a member that has left the farm, or that is inactive but still in the ring.
type absentMember struct {
	member    member.Member
	absentFor time.Duration
	left      bool
}

func (t *table) absent(now time.Time) []absentMember {
	t.mu.Lock()
	defer t.mu.Unlock()

	var out []absentMember
	for _, e := range t.entries {
		switch {
		case e.member.State == member.Left:
			out = append(out, absentMember{e.member, now.Sub(e.inactiveSince), true})
		case e.inRing && e.member.State != member.Active:
			out = append(out, absentMember{e.ringMember(), now.Sub(e.inactiveSince), false})
		}
	}
	return out
}

// mergeAbsent applies another node's report of an absent member, so that both nodes build the same ring. It reports
// whether the table changed. It never marks a live member as absent, because that decision is left to memberlist.
func (t *table) mergeAbsent(report absentMember, now time.Time) (changed bool) {
	if report.absentFor < 0 || report.absentFor >= t.holdDown {
		return false
	}

	m := report.member
	since := now.Add(-report.absentFor)

	t.lockForUpdate()
	defer t.mu.Unlock()

	e, known := t.entries[m.ID]
	sameAbsence := known && e.member.State == member.Gone && e.member.BootID == m.BootID
	switch {
	case report.left && sameAbsence:
		e.member.State = member.Left
		e.inRing = false
		return true
	case report.left:
		return false
	case !known:
		m.State = member.Gone
		m.Since = since
		m.GoneSince = since
		e = &tableEntry{member: m, inactiveSince: since}
		e.enterRing(m)
		t.insert(m.ID, e)
		return true
	case sameAbsence && since.Before(e.inactiveSince):
		e.inactiveSince = since // use the earliest time, so that all nodes expire the member together
		return false
	case e.member.State == member.Joining && !e.inRing: // a restarted member, possibly this node
		e.enterRing(m)
		e.inactiveSince = since
		return true
	}
	return false
}

// expire deletes members that have been absent for t.holdDown. A member that is still joining after that time is
// removed from the ring but stays in the table. expire reports whether the table changed, and returns the next expiry
// time (zero if there is none).
func (t *table) expire(now time.Time) (changed bool, next time.Time) {
	t.lockForUpdate()
	defer t.mu.Unlock()

	for id, e := range t.entries {
		restarting := e.inRing && e.member.State == member.Joining
		if e.member.Alive() && !restarting {
			continue
		}

		end := e.inactiveSince.Add(t.holdDown)
		if end.After(now) {
			if next.IsZero() || end.Before(next) {
				next = end
			}
			continue
		}

		if restarting {
			e.inRing = false
		} else {
			t.delete(id)
		}
		changed = true
	}

	return changed, next
}

// members returns all members, including absent ones, sorted by ID. Callers share the result until the table changes.
func (t *table) members() []member.Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.snapshot == nil {
		t.snapshot = make([]member.Member, len(t.sorted))
		for i, e := range t.sorted {
			t.snapshot[i] = e.member
		}
	}
	return t.snapshot
}

// find returns up to limit members for which keep returns true, sorted by ID.
func (t *table) find(limit int, keep func(*member.Member) bool) []member.Member {
	t.mu.Lock()
	defer t.mu.Unlock()

	var found []*tableEntry // members are large, so collect pointers and allocate the result once
	for _, e := range t.sorted {
		if len(found) == limit {
			break
		}
		if keep(&e.member) {
			found = append(found, e)
		}
	}

	out := make([]member.Member, len(found))
	for i, e := range found {
		out[i] = e.member
	}
	return out
}

// ring returns the members that are in the ring, sorted by ID.
func (t *table) ring() []member.Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]member.Member, 0, len(t.sorted))
	for _, e := range t.sorted {
		if e.inRing {
			out = append(out, e.ringMember())
		}
	}
	return out
}

func (t *table) member(id string) (member.Member, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, ok := t.entries[id]
	if !ok {
		return member.Member{}, false
	}
	return e.member, true
}

func (t *table) has(id string) bool {
	_, ok := t.member(id)
	return ok
}

func (t *table) size() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.entries)
}

// remove deletes a member from the table and the ring. It returns false if the member is unknown or no longer uses
// m.Token.
func (t *table) remove(m member.Member) bool {
	t.lockForUpdate()
	defer t.mu.Unlock()
	e, ok := t.entries[m.ID]
	if !ok || e.member.Token != m.Token {
		return false
	}
	t.delete(m.ID)
	return true
}
