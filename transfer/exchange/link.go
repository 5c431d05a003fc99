package exchange

import (
	"cmp"
	"sync"
	"time"
)

const (
	// slowPieceFactor is how many times longer than the fastest piece a request must take to count as slow.
	slowPieceFactor = 6
	// peakDecay is the share of the peak rate that is kept after each piece, so that the estimate follows a link that
	// has become slower.
	peakDecay = 0.98
	// maxSlowNeighbours limits how many nodes are considered slow at a time. If there seem to be more, the cause is
	// probably this node's own link.
	maxSlowNeighbours = 4
)

// A linkMeter estimates the capacity of this node's link from the pieces that it has received in any swarm. It tells
// slow neighbours from a slow or full link, which one swarm cannot do if all of its neighbours are slow.
type linkMeter struct {
	mu      sync.Mutex
	peak    float64       // highest recent rate from all sources, in bytes per second
	fastest time.Duration // shortest time for a piece
}

// record notes the time that a whole piece took, and how many bytes arrived from all sources during that time.
//
// If the piece was slow although it was requested from several neighbours, the link itself has become slower, and the
// estimate starts over.
func (m *linkMeter) record(took time.Duration, received int64, wasDuplicated bool) {
	if took <= 0 {
		return
	}
	isSlow := took > m.patience()
	m.mu.Lock()
	defer m.mu.Unlock()
	if isSlow && wasDuplicated {
		m.peak, m.fastest = 0, 0
	}
	m.peak = max(peakDecay*m.peak, float64(received)/took.Seconds())
	m.fastest = min(cmp.Or(m.fastest, took), took)
}

// patience returns how long a request must have run before its sender is suspected of being slow.
func (m *linkMeter) patience() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return max(dialPatience, slowPieceFactor*m.fastest)
}

// usage returns the share of the link's capacity that the given transfer has used. ok is false if no piece has been
// timed yet.
func (m *linkMeter) usage(elapsed time.Duration, received int64) (share float64, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.peak == 0 {
		return 0, false
	}
	return float64(received) / (m.peak * elapsed.Seconds()), true
}

// totalReceived returns the number of bytes that this node has received from peers and upstreams.
func (r *Resources) totalReceived() int64 { return r.peers.Received() + r.traffic.UpstreamBytes.Load() }
