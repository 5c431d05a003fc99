package transfer

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/sleep"
)

const (
	// bytesPerBlob is how many bytes of pieces a blob keeps in memory at least while it is read from the upstream.
	bytesPerBlob = 1 << 20
	// smallBlob is the size up to which a blob does not wait for larger ones.
	smallBlob = 1 << 20
	// slowStart is how long a client waits for the first piece of a blob before other blobs give way, and maxGiveWay for how
	// long they do so between two of their own pieces.
	slowStart, maxGiveWay = 500 * time.Millisecond, time.Second
)

// A readQueue limits how many blobs are read from the upstreams at once. Blobs that a client waits for go before those that
// are fetched ahead; otherwise the first comes first. Neither blobs that are fetched ahead nor those of one upstream, which may
// hang, can take all slots. Small blobs have slots of their own.
//
// All blobs of an upstream share its link. While a client waits for the first piece of one, the others give way.
type readQueue struct {
	most        int // blobs in all
	ahead       int // blobs that no client waits for
	perUpstream int
	spare       int // slots beyond most, for upstreams of which nothing is read

	mu      sync.Mutex
	running []*queueSlot
	waiting []*queueSlot
}

// A queueSlot is one blob that is read, or waits for it.
type queueSlot struct {
	upstream string
	wanted   *atomic.Bool  // a client waits for the blob
	ready    chan struct{} // closed when the blob may be read
	small    bool          // the blob has at most smallBlob bytes
	resting  bool          // it waits for the blob's readers and not for the upstream
	since    time.Time     // when the blob could be read
	started  bool          // its first piece has arrived
}

// newReadQueue returns a queue with as many slots as budget bytes of memory allow.
func newReadQueue(budget int64) *readQueue {
	most := max(4, int(budget/bytesPerBlob))
	return &readQueue{most: most, ahead: max(2, most/8), perUpstream: most - most/4, spare: most / 2}
}

// apply adds a blob to the queue of reads from upstreams, and returns its place; see queueSlot for the parameters. The caller
// calls await, and leave in the end.
func (q *readQueue) apply(upstream string, small bool, wanted *atomic.Bool) *queueSlot {
	s := &queueSlot{upstream: upstream, small: small, wanted: wanted, ready: make(chan struct{})}
	q.mu.Lock()
	q.waiting = append(q.waiting, s)
	q.mu.Unlock()
	q.admit()
	return s
}

// await blocks until the blob may be read. When ctx ends first, it removes the blob from the queue.
func (q *readQueue) await(ctx context.Context, s *queueSlot) error {
	select {
	case <-s.ready:
		return nil
	case <-ctx.Done():
		q.leave(s)
		return context.Cause(ctx)
	}
}

// isWaiting reports whether the blob may not be read yet.
func (s *queueSlot) isWaiting() bool {
	select {
	case <-s.ready:
		return false
	default:
		return true
	}
}

// leave removes a blob from the queue.
func (q *readQueue) leave(s *queueSlot) {
	is := func(other *queueSlot) bool { return other == s }
	q.mu.Lock()
	q.running = slices.DeleteFunc(q.running, is)
	q.waiting = slices.DeleteFunc(q.waiting, is)
	q.mu.Unlock()
	q.admit()
}

// setResting notes that a blob waits for its readers, or no longer. Another blob may be read meanwhile. s may be nil.
func (q *readQueue) setResting(s *queueSlot, resting bool) {
	if s == nil {
		return
	}
	q.mu.Lock()
	s.resting = resting
	q.mu.Unlock()
	q.admit()
}

// noteStarted notes that the first piece of a blob has arrived.
func (q *readQueue) noteStarted(s *queueSlot) {
	q.mu.Lock()
	defer q.mu.Unlock()
	s.started = true
}

// giveWay pauses the read of s for as long as mustGiveWay says so, but at most for maxGiveWay. It keeps long reads from delaying
// the first byte of another blob until its client times out.
func (q *readQueue) giveWay(ctx context.Context, s *queueSlot) error {
	const look = 50 * time.Millisecond
	for waited := time.Duration(0); waited < maxGiveWay && q.mustGiveWay(s); waited += look {
		if err := sleep.For(ctx, look); err != nil {
			return err
		}
	}
	return nil
}

// mustGiveWay reports whether the read of s must pause to leave bandwidth for another blob of the same upstream. That
// blob must have a waiting client, and no first piece after running for slowStart. The result is always false while a
// client waits for the first piece of s.
func (q *readQueue) mustGiveWay(s *queueSlot) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !s.started && s.wanted.Load() {
		return false
	}
	return slices.ContainsFunc(q.running, func(r *queueSlot) bool {
		return r != s && r.upstream == s.upstream && !r.started && r.wanted.Load() && time.Since(r.since) > slowStart
	})
}

// admit lets waiting blobs be read as far as there are slots. Call it when a slot is free, and when a client has come for a
// blob.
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

// hasSlotFor reports whether the blob of s may be read now. Small and large blobs are counted separately. wanted says that a
// client waits for it. The caller holds mu.
func (q *readQueue) hasSlotFor(s *queueSlot, wanted bool) bool {
	all, same, ahead, resting := 0, 0, 0, 0
	for _, r := range q.running {
		if r.small != s.small {
			continue
		}
		if r.resting && resting < q.most { // more would not fit into memory
			resting++
			continue
		}
		all++
		if r.upstream == s.upstream {
			same++
		}
		if !r.wanted.Load() {
			ahead++
		}
	}
	most := q.most
	if same == 0 {
		most += q.spare
	}
	if all >= most || same >= q.perUpstream {
		return false
	}
	return wanted || ahead < q.ahead
}
