package transfer

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	// slowFactor is how many times faster another node must be before this one counts as slow.
	slowFactor = 5
	// slowFor is how long a node counts as slow after the last such comparison. Then it gets work again, and so a new measurement.
	slowFor = time.Minute
	// maxBacklog is the time that the requested pieces may need on a link that is not congested.
	maxBacklog = 2 * time.Second
)

// health finds out whether this node is impaired: its disk hangs, or its disk or link is much slower than that of another node.
// The only node with egress is never impaired.
// Only this node can tell its own slowness from that of an upstream, so it judges itself. impaired.go has what follows from that.
type health struct {
	r                   *resources
	send, receive, disk *speedometer
	setImpaired         func(bool) // may be nil
	announced           atomic.Bool
	changed             chan struct{} // has a value when announce is due

	mu        sync.Mutex
	fastest   float64 // bytes a second that this node has received from peers, at best within one minute
	fastestAt time.Time
	slow      string // what was slow
	slowUntil time.Time
}

func newHealth(r *resources, setImpaired func(bool)) *health {
	h := &health{r: r, setImpaired: setImpaired, changed: make(chan struct{}, 1), send: newSpeedometer(2), receive: newSpeedometer(2), disk: newSpeedometer(1)}
	h.receive.total = func() int64 { return r.peers.Received() + r.counters.upstreamBytes.Load() }
	h.send.inTransit = func() int64 {
		all, _ := r.sending.load("")
		return all
	}
	return h
}

// measuresLink reports whether a transfer with peer shows the speed of this node's link. An operator's limit is no fault, and
// neither is a slow link between zones.
func (h *health) measuresLink(peer member.Member) bool {
	return peer.Zone == h.r.cfg.Self.Zone && h.r.peers.Upload.Rate() == 0 && h.r.peers.Download.Rate() == 0
}

// watchPush measures a push. The caller calls done with the piece's size, and whether it has arrived.
func (h *health) watchPush(to member.Member) (done func(size int64, ok bool)) {
	if !h.measuresLink(to) {
		return func(int64, bool) {}
	}
	return h.send.watch(to.ID)
}

// watchRequest is watchPush for a request for a piece.
func (h *health) watchRequest(from member.Member) (done func(size int64, ok bool)) {
	if !h.measuresLink(from) {
		return func(int64, bool) {}
	}
	finish := h.receive.watch(from.ID)
	start, before := time.Now(), h.r.peers.Received()
	return func(size int64, ok bool) {
		finish(size, ok)
		if ok && size >= minSample { // bytes of the upstream are left out: they may have waited in a buffer, and would seem too fast
			h.noteReceiveRate(perSecond(h.r.peers.Received()-before, time.Since(start)))
		}
	}
}

// watchWrite is watchPush for the write of a piece to disk.
func (h *health) watchWrite() (done func(size int64, ok bool)) { return h.disk.watch("") }

func (h *health) noteReceiveRate(rate float64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if rate > h.fastest || time.Since(h.fastestAt) > slowFor {
		h.fastest, h.fastestAt = rate, time.Now()
	}
}

// receiveRate returns the bytes a second at which this node has received pieces when it last did so, or 0.
func (h *health) receiveRate() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return int64(h.fastest)
}

// compare marks this node as slow if a peer, which waits for it, can receive slowFactor times as fast. theirs is in bytes a second.
func (h *health) compare(peer string, theirs int64) {
	minBusy := h.r.cfg.SlowAfter
	if !h.hasBacklog() { // then a delay comes from a busy processor, which makes any transfer slow for a moment
		minBusy = h.r.peers.Latency.Extend(minBusy)
	}
	check := func(what string, m *speedometer, witness string) {
		mine, ok := m.slowRate(minBusy, witness)
		if ok && slowFactor*mine <= float64(theirs) {
			h.markSlow(fmt.Sprintf("its %s only %s/s, while another host takes %s/s", what, humanize.IBytes(uint64(mine)), humanize.IBytes(uint64(theirs))))
		}
	}
	check("link receives", h.receive, peer)
	check("link sends", h.send, peer)
	check("disk writes", h.disk, "")
}

// noteBacklog extends the timeouts of probes while this node has requested far more than its link brings. Connections then lose
// packets and pause for seconds. The node would take healthy owners for lost, and read their blobs from the upstream.
func (h *health) noteBacklog() {
	if h.hasBacklog() {
		h.r.peers.Latency.Observe(maxBacklog)
	}
}

func (h *health) hasBacklog() bool {
	rate, isSlow := h.receive.slowRate(h.r.cfg.SlowAfter/2, "")
	return isSlow && float64(h.r.receiving.Load()) > rate*maxBacklog.Seconds()
}

func (h *health) markSlow(what string) {
	if h.slowness() == "" {
		h.r.log.Warn("this node is slow", slog.String("reason", what))
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.slow, h.slowUntil = what, time.Now().Add(slowFor)
}

// slowness returns what is slow on this node, or "".
func (h *health) slowness() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Now().After(h.slowUntil) {
		return ""
	}
	return h.slow
}

// isReplaceable reports whether another node can do this one's work. Of nodes that are all bad, the one with the lowest id goes on.
func (h *health) isReplaceable() bool {
	self, _ := h.r.members.View().Member(h.r.cfg.Self.ID)
	lost := h.r.peers.Lost()
	return slices.ContainsFunc(h.r.members.Others(), func(m member.Member) bool {
		reachesAsMuch := m.Egress || !self.Egress
		goesOn := !m.Impaired || m.ID < h.r.cfg.Self.ID
		return reachesAsMuch && goesOn && !slices.Contains(lost, m.ID)
	})
}

// isImpaired also sees to it that the farm learns of a change.
func (h *health) isImpaired() bool {
	isBad := h.r.store.Hangs() || h.slowness() != ""
	impaired := isBad && h.isReplaceable()
	if impaired != h.announced.Load() {
		select {
		case h.changed <- struct{}{}:
		default:
		}
	}
	return impaired
}

// announce tells the farm of a change. Only one goroutine calls it.
func (h *health) announce() {
	impaired := h.isImpaired()
	if h.announced.Swap(impaired) != impaired && h.setImpaired != nil {
		h.setImpaired(impaired)
	}
}
