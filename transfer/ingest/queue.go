package ingest

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// bytesPerBlob is the minimum buffer memory used by a download.
	bytesPerBlob = 1 << 20
	// smallBlob is the size limit for small blobs, which have their own slots and never queue behind large blobs.
	smallBlob = 1 << 20
	// slowFirstPiece is how long a client may wait for a blob's first piece before other downloads pause to free up
	// bandwidth. They pause for at most maxYield between pieces.
	slowFirstPiece, maxYield = 500 * time.Millisecond, time.Second
	// slowPiece is the time per piece above which a download is considered slow. If a client is waiting for a slow
	// download, prefetches pause to free up bandwidth. Each pause lasts at most maxPrefetchPause, because upstreams
	// close connections that are not read for a minute.
	slowPiece, maxPrefetchPause = 2 * time.Second, 20 * time.Second
)

// A readQueue limits concurrent upstream downloads. Downloads start in arrival order, except that prefetches go last.
// Prefetches cannot occupy all slots. Each upstream also has a limit, so that a hung upstream cannot block the others.
// Small blobs have separate slots.
//
// While a client is kept waiting for a blob's first piece, other downloads from the same upstream pause to free up
// bandwidth. Prefetches stay paused for as long as the client's download is slow.
type readQueue struct {
	maxRunning    int
	maxPrefetches int
	perUpstream   int
	spare         int // extra slots for upstreams with no active download

	mu      sync.Mutex
	running []*queueSlot
	waiting []*queueSlot
}

// A queueSlot represents a running or queued download.
type queueSlot struct {
	upstream  string
	wanted    *atomic.Bool  // a client is waiting for the blob
	ready     chan struct{} // closed when the download may start
	small     bool          // the blob has at most smallBlob bytes
	throttled bool          // paused after status 429
	since     time.Time     // when the download started or last stored a piece
	started   bool          // the first piece has arrived
	slow      bool          // the latest piece took longer than slowPiece
}

// newReadQueue returns a queue with as many slots as budget bytes of memory allow.
func newReadQueue(budget int64) *readQueue {
	limit := max(4, int(budget/bytesPerBlob))
	return &readQueue{maxRunning: limit, maxPrefetches: max(2, limit/8), perUpstream: limit - limit/4, spare: limit / 2}
}

// enqueue queues a download and returns its slot. The caller must call await and then leave.
func (q *readQueue) enqueue(upstream string, small bool, wanted *atomic.Bool) *queueSlot {
	s := &queueSlot{upstream: upstream, small: small, wanted: wanted, ready: make(chan struct{})}
	q.mu.Lock()
	q.waiting = append(q.waiting, s)
	q.mu.Unlock()
	q.admit()
	return s
}

// await blocks until the download may start. If ctx is done first, it removes s from the queue.
func (q *readQueue) await(ctx context.Context, s *queueSlot) error {
	select {
	case <-s.ready:
		return nil
	case <-ctx.Done():
		q.leave(s)
		return context.Cause(ctx)
	}
}

func (s *queueSlot) isWaiting() bool { return !chans.IsClosed(s.ready) }

func (q *readQueue) leave(s *queueSlot) {
	is := func(other *queueSlot) bool { return other == s }
	q.mu.Lock()
	q.running = slices.DeleteFunc(q.running, is)
	q.waiting = slices.DeleteFunc(q.waiting, is)
	q.mu.Unlock()
	q.admit()
}

// setThrottled records whether a download is paused after status 429. A paused download frees its slot for another
// blob. s may be nil.
func (q *readQueue) setThrottled(s *queueSlot, throttled bool) {
	if s == nil {
		return
	}
	q.mu.Lock()
	s.throttled = throttled
	q.mu.Unlock()
	q.admit()
}

func (q *readQueue) recordPiece(s *queueSlot) {
	q.mu.Lock()
	defer q.mu.Unlock()
	s.started = true
	s.slow = time.Since(s.since) > slowPiece
	s.since = time.Now()
}

// yield pauses the download s so that more urgent downloads get its bandwidth. See pauseFor.
func (q *readQueue) yield(ctx context.Context, s *queueSlot) error {
	const interval = 50 * time.Millisecond
	for waited := time.Duration(0); waited < q.pauseFor(s); waited += interval {
		if err := sleep.For(ctx, interval); err != nil {
			return err
		}
	}
	return nil
}

// pauseFor returns how long s must pause between pieces to free up bandwidth for a slow download from the same
// upstream. It ignores slow downloads that no client is waiting for.
func (q *readQueue) pauseFor(s *queueSlot) (pause time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, r := range q.running {
		if r == s || r.upstream != s.upstream || !r.wanted.Load() || r.throttled {
			continue
		}

		startsSlowly := !r.started && time.Since(r.since) > slowFirstPiece
		isSlow := startsSlowly || r.slow || time.Since(r.since) > slowPiece
		if isSlow && !s.wanted.Load() {
			return maxPrefetchPause
		}
		if startsSlowly && s.started {
			pause = maxYield
		}
	}

	return pause
}

// admit starts queued downloads until no slots are free. Call it when a slot is released or a client starts waiting for
// a blob.
func (q *readQueue) admit() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, wanted := range []bool{true, false} {
		q.waiting = slices.DeleteFunc(q.waiting, func(s *queueSlot) bool {
			if s.wanted.Load() != wanted || !q.hasSlotFor(s, wanted) {
				return false
			}

			q.running = append(q.running, s)
			s.since = time.Now()
			close(s.ready)
			return true
		})
	}
}

// hasSlotFor reports whether s can start within the total, per-upstream and prefetch limits. Small and large blobs are
// counted separately. The caller holds mu.
func (q *readQueue) hasSlotFor(s *queueSlot, wanted bool) bool {
	all := 0
	same := 0
	prefetches := 0
	throttled := 0

	for _, r := range q.running {
		if r.small != s.small {
			continue
		}
		if r.throttled && throttled < q.maxRunning { // paused downloads use memory, so only some free their slots
			throttled++
			continue
		}

		all++
		if r.upstream == s.upstream {
			same++
		}
		if !r.wanted.Load() {
			prefetches++
		}
	}

	limit := q.maxRunning
	if same == 0 {
		limit += q.spare
	}
	if all >= limit || same >= q.perUpstream {
		return false
	}
	return wanted || prefetches < q.maxPrefetches
}
