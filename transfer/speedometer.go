package transfer

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// speedWindow is how long a measurement counts.
	speedWindow = 10 * time.Second
	// fastRate is the rate in bytes a second that is never slow. Above it, a busy processor distorts the measurements too much.
	fastRate = 16 << 20
	// minSample is the size in bytes of the smallest transfer that says something about a rate.
	minSample = 512 << 10
)

// A speedometer estimates the capacity of one resource, such as the disk, from the pieces that use it. It adds no traffic.
//
// A sample is all bytes that have moved during the transfer of one piece, divided by its duration. No sample exceeds the
// capacity, so the estimate is the largest recent one. BBR estimates a path in this way (Cardwell et al., 2016).
type speedometer struct {
	total     func() int64 // bytes that have moved since the start
	inTransit func() int64 // bytes that may have moved, but are not in total yet
	finished  atomic.Int64 // bytes of whole pieces
	minPeers  int          // a link is only slow if it is slow with so many peers; otherwise the peer may be the cause

	mu        sync.Mutex
	open      map[*sample]struct{}
	recent    []sample      // finished since the last fast one, oldest first
	lastFast  time.Time     // when a sample reached fastRate
	busy      time.Duration // time with an open transfer, up to busyUntil
	busyUntil time.Time
}

type sample struct {
	peer        string
	start, end  time.Time
	totalBefore int64
	busyBefore  time.Duration
	rate        float64 // bytes a second
}

// newSpeedometer returns a speedometer for which only whole pieces count as moved.
func newSpeedometer(minPeers int) *speedometer {
	m := &speedometer{minPeers: minPeers, inTransit: func() int64 { return 0 }, open: make(map[*sample]struct{})}
	m.total = m.finished.Load
	return m
}

// watch measures the transfer of one piece. The caller calls done with the piece's size, and whether it has arrived.
func (m *speedometer) watch(peer string) (done func(size int64, ok bool)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.advance()
	s := &sample{peer: peer, start: now, totalBefore: m.total(), busyBefore: m.busy}
	m.open[s] = struct{}{}
	return func(size int64, ok bool) { m.finish(s, size, ok) }
}

func (m *speedometer) finish(s *sample, size int64, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s.end = m.advance()
	delete(m.open, s)
	if !ok {
		return
	}
	m.finished.Add(size)
	if size < minSample {
		return
	}
	s.rate = perSecond(max(size, m.total()-s.totalBefore), s.end.Sub(s.start))
	if s.rate >= fastRate {
		m.lastFast, m.recent = s.end, m.recent[:0]
		return
	}
	m.recent = append(m.recent, *s)
}

// advance brings the busy time and the window up to now. The caller holds mu.
func (m *speedometer) advance() (now time.Time) {
	now = time.Now()
	if len(m.open) > 0 {
		m.busy += now.Sub(m.busyUntil)
	}
	m.busyUntil = now
	m.recent = slices.DeleteFunc(m.recent, func(s sample) bool { return now.Sub(s.end) > speedWindow })
	return now
}

// slowRate returns the capacity in bytes a second. ok is false unless the resource has been below fastRate for all of
// speedWindow, and in use for at least minBusy of it. The transfers must include one with witness, a peer that is known to be fast,
// unless it is "".
func (m *speedometer) slowRate(minBusy time.Duration, witness string) (rate float64, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.advance()
	if now.Sub(m.lastFast) < speedWindow {
		return 0, false
	}
	var busy time.Duration
	peers := map[string]bool{}
	for _, s := range m.recent {
		rate, busy = max(rate, s.rate), max(busy, m.busy-s.busyBefore)
		peers[s.peer] = true
	}
	if oldest := m.oldestOpen(now.Add(-minBusy/2), peers); oldest != nil && now.Sub(oldest.start) >= minBusy { // many pieces at once finish late
		moved := m.total() - oldest.totalBefore + m.inTransit()
		if moved >= minSample { // otherwise the peers are silent
			rate, busy = max(rate, perSecond(moved, now.Sub(oldest.start))), minBusy
		}
	}
	isWitnessed := witness == "" || peers[witness]
	return rate, rate < fastRate && busy >= minBusy && len(peers) >= m.minPeers && isWitnessed
}

// oldestOpen returns the transfer that has been open longest, or nil. It considers those that began before a time, and adds their
// peers to peers. The caller holds mu.
func (m *speedometer) oldestOpen(before time.Time, peers map[string]bool) (oldest *sample) {
	for s := range m.open {
		if s.start.After(before) {
			continue
		}
		peers[s.peer] = true
		if oldest == nil || s.start.Before(oldest.start) {
			oldest = s
		}
	}
	return oldest
}

func perSecond(bytes int64, took time.Duration) float64 {
	return float64(bytes) / max(took, time.Microsecond).Seconds()
}
