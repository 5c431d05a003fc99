package exchange

import (
	"cmp"
	"math"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

// A sendWindow limits the bytes in flight to other nodes across all swarms.
//
// As in TCP slow start, the window starts small and grows with the amount sent in roughly the last second. This avoids
// building a queue on a slow link, which would delay every piece and this node's own requests. A single receiver may
// use at most half of the window.
//
// A piece that takes twice the usual time is overdue. It no longer counts against the window, and further sends to its
// receiver are paused.
type sendWindow struct {
	limit int64 // maximum window in bytes; overdue pieces can double the total in flight

	mu          sync.Mutex
	inFlight    int64
	to          map[string]backlog // by node id
	busySince   time.Time          // when inFlight last became nonzero
	lastSent    time.Time          // when the last send completed
	newest      time.Time          // latest start time of any completed send
	recentBytes float64            // exponentially decayed count of bytes sent, as of lastSent
	avgSendTime time.Duration      // moving average of the time to send a piece
}

// minWindow is the window size in bytes at startup and after an idle period. The window is enlarged if necessary to fit
// two pieces.
const minWindow = 2 << 20

// A backlog counts the bytes in flight to one node.
type backlog struct {
	onTime, overdue int64
	pausedUntil     time.Time // applies only while a piece is overdue
}

// overduePause is how long sends to a node are paused after a piece becomes overdue. The pause must expire because gRPC
// can leak a cancelled call's buffer, leaving the piece overdue even though the receiver is healthy.
const overduePause = 5 * time.Second

// A flight describes a piece that is being sent to a peer.
type flight struct {
	node      string
	size      int64
	began     time.Time
	isOverdue bool
}

// free returns how many more pieces may be sent now.
func (w *sendWindow) free(pieceSize int64) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return int(w.room(w.size(pieceSize)) / max(pieceSize, 1))
}

// admits reports whether a piece may be sent to a node now.
func (w *sendWindow) admits(node string, pieceSize int64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	size := w.size(pieceSize)
	b := w.to[node]
	hasItsShare := b.onTime > 0 && b.onTime+pieceSize > size/2
	isPaused := b.overdue > 0 && time.Now().Before(b.pausedUntil)
	return !hasItsShare && !isPaused && w.room(size) >= pieceSize
}

// size returns the window in bytes. The caller holds mu.
func (w *sendWindow) size(pieceSize int64) int64 {
	return min(max(minWindow, 2*pieceSize, 2*int64(w.decayedBytes())), w.limit)
}

// room returns the number of bytes still available in a window of the given size. The caller holds mu.
func (w *sendWindow) room(size int64) int64 {
	room := size
	for _, b := range w.to {
		room -= min(b.onTime, size/2)
	}
	return max(0, min(room, 2*w.limit-w.inFlight))
}

func (w *sendWindow) decayedBytes() float64 {
	return w.recentBytes * math.Exp(-time.Since(w.lastSent).Seconds())
}

// begin counts a piece as in flight until end is called. It returns the time until the piece is overdue.
func (w *sendWindow) begin(f flight) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.inFlight == 0 {
		w.busySince = f.began
	}
	w.add(f.node, f.size, 0)
	return min(max(timing.MinHedgeDelay, 2*w.avgSendTime), timing.MaxHedgeDelay)
}

func (w *sendWindow) markOverdue(f flight) {
	w.mu.Lock()
	defer w.mu.Unlock()
	b := w.to[f.node]
	b.pausedUntil = time.Now().Add(overduePause)
	w.to[f.node] = b
	w.add(f.node, -f.size, f.size)
}

// end removes a piece from the window. If isSent is true, it also updates the throughput and latency estimates.
func (w *sendWindow) end(f flight, isSent bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if isSent {
		w.recentBytes = w.decayedBytes() + float64(f.size)
		w.lastSent = time.Now()
		w.avgSendTime += (time.Since(f.began) - w.avgSendTime) / 4
		if f.began.After(w.newest) {
			w.newest = f.began
		}
	}

	if f.isOverdue {
		w.add(f.node, 0, -f.size)
	} else {
		w.add(f.node, -f.size, 0)
	}
}

// add adds the given byte counts, which may be negative, to a node's backlog. The caller holds mu.
func (w *sendWindow) add(node string, onTime, overdue int64) {
	w.inFlight += onTime + overdue
	b := w.to[node]
	b.onTime += onTime
	b.overdue += overdue
	if b.onTime == 0 && b.overdue == 0 {
		delete(w.to, node)
	} else {
		w.to[node] = b
	}
}

// hasSentLater reports whether a send that started after t has completed.
func (w *sendWindow) hasSentLater(t time.Time) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.newest.After(t)
}

func (w *sendWindow) isIdle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.inFlight == 0
}

// isBacklogged reports whether uploads have been running without a break, which suggests that this node's upload
// bandwidth is a bottleneck.
func (w *sendWindow) isBacklogged() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.inFlight > 0 && time.Since(w.busySince) > timing.MinHedgeDelay/2
}

// A pipeline determines how many of a blob's pieces to keep in flight in one direction. As in TCP Vegas, this number
// grows while latency stays near the minimum and shrinks when latency rises. The sendWindow and Config.Budget limit the
// total across a node's pipelines.
type pipeline struct {
	depth, minDepth, maxDepth int
	pieceSize                 int64
	fastest                   time.Duration
}

func newPipeline(minDepth int, maxBytes, pieceSize int64) pipeline {
	return pipeline{
		depth:     minDepth,
		minDepth:  minDepth,
		maxDepth:  max(minDepth, int(maxBytes/pieceSize)),
		pieceSize: pieceSize,
	}
}

// record adjusts the depth after a piece has arrived. inFlight includes that piece.
func (p *pipeline) record(size int64, took time.Duration, inFlight int) {
	if size < p.pieceSize {
		return
	}

	p.fastest = min(cmp.Or(p.fastest, took), took)
	switch isUsed := 2*inFlight >= p.depth; {
	case took > 2*p.fastest:
		p.depth = max(p.depth-1, p.minDepth)
	case took < p.fastest*3/2 && isUsed:
		p.depth = min(p.depth+1, p.maxDepth)
	}
}

func (p *pipeline) extra() int { return p.depth - p.minDepth }
