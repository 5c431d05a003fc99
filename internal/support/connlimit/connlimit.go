// Package connlimit limits the number of open connections to a port.
//
// Start with Limiter.Admit, which assigns each connection a Slot, or use ForHTTP for an HTTP server. The caller defines
// what idle means and whether bytes are counted.
//
// When a Group is full, the Limiter evicts the oldest idle connection, so that a client cannot block the port by
// holding connections open. If none is idle, it evicts the connection that has sent the fewest bytes, among connections
// older than Limiter.Protection. If there is still no candidate, it rejects the new connection immediately, so that the
// client can try another source.
//
// All types are safe for concurrent use.
package connlimit

import (
	"container/list"
	"slices"
	"sync"
	"time"
)

// A Group is a set of connections that share a limit.
type Group struct {
	Name  string
	Limit int
}

// A Limiter counts connections by group. Its fields must not change after the first use.
type Limiter struct {
	// Grace is how long a new connection is exempt from eviction for being idle or sending little data.
	Grace time.Duration
	// Protection is the minimum age at which a busy connection can be evicted.
	Protection time.Duration

	mu     sync.Mutex
	slots  list.List // of *Slot, oldest first
	counts map[Group]int
}

// A Slot belongs to one connection until it is released or evicted.
type Slot struct {
	limiter *Limiter
	groups  []Group
	evict   func()

	// The following fields are guarded by limiter.mu.
	element *list.Element // nil once the slot is free
	since   time.Time
	isBusy  bool
	bytes   int64
}

// Admit returns an idle slot for a new connection, or nil if the connection is rejected. groups must be ordered from
// most to least specific. If a later call to Admit reclaims the slot, it calls evict, which must close the connection
// without blocking.
func (l *Limiter) Admit(groups []Group, evict func()) *Slot {
	s := &Slot{limiter: l, groups: groups, evict: evict, since: time.Now()}
	evicted, ok := l.insert(s)
	for _, victim := range evicted {
		victim.evict()
	}
	if !ok {
		return nil
	}
	return s
}

func (l *Limiter) insert(s *Slot) (evicted []*Slot, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, g := range s.groups {
		if l.counts[g] < g.Limit {
			continue
		}

		victim := l.victimIn(g)
		if victim == nil {
			return evicted, false
		}
		l.remove(victim)
		evicted = append(evicted, victim)
	}

	if l.counts == nil {
		l.counts = map[Group]int{}
	}
	for _, g := range s.groups {
		l.counts[g]++
	}
	s.element = l.slots.PushBack(s)
	return evicted, true
}

// victimIn returns the slot in g to evict for a new connection, or nil if none can be evicted.
func (l *Limiter) victimIn(g Group) *Slot {
	var unprotected *Slot
	now := time.Now()

	for e := l.slots.Front(); e != nil; e = e.Next() {
		s := e.Value.(*Slot)
		age := now.Sub(s.since)
		switch {
		case !slices.Contains(s.groups, g):
		case !s.isBusy && age >= l.Grace:
			return s
		case age < l.Protection:
		case unprotected == nil:
			unprotected = s
		case age >= l.Grace && s.bytes < unprotected.bytes:
			unprotected = s
		}
	}

	return unprotected
}

func (l *Limiter) remove(s *Slot) {
	l.slots.Remove(s.element)
	s.element = nil
	for _, g := range s.groups {
		l.counts[g]--
		if l.counts[g] == 0 {
			delete(l.counts, g)
		}
	}
}

// Len returns the number of slots in use.
func (l *Limiter) Len() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.slots.Len()
}

// SetBusy records that the connection is in use.
func (s *Slot) SetBusy() {
	s.limiter.mu.Lock()
	defer s.limiter.mu.Unlock()
	s.isBusy = true
}

// AddBytes marks the connection as busy and records that it has sent n more bytes.
func (s *Slot) AddBytes(n int) {
	s.limiter.mu.Lock()
	defer s.limiter.mu.Unlock()
	s.isBusy = true
	s.bytes += int64(n)
}

// SetIdle marks the connection as idle and resets its age.
func (s *Slot) SetIdle() {
	l := s.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.element != nil {
		s.isBusy = false
		s.since = time.Now()
		l.slots.MoveToBack(s.element)
	}
}

// Release frees the slot. It may be called more than once, and after an eviction.
func (s *Slot) Release() {
	l := s.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	if s.element != nil {
		l.remove(s)
	}
}
