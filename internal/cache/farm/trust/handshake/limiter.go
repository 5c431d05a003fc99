package handshake

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// minTime is how long a handshake is protected from eviction once the other side has sent something. A member needs
// only a few milliseconds of CPU, but a starved host takes seconds to get them.
const minTime = 10 * time.Second

// maxTurn is how long a handshake delays those that wait. It then goes on beside them, so that a client that sends its
// hello and nothing more holds nobody up for long.
const maxTurn = time.Second

// errNoRoom is the cause with which a Limiter cancels a handshake.
var errNoRoom = errors.New("too many handshakes at once")

// Limits are the bounds of a Limiter.
type Limits struct {
	Running int // handshakes that are worked on at once
	Waiting int // further connections
	PerIP   int // connections of both kinds from one IP address
}

// A Limiter bounds the number of unauthenticated connections, in total and per IP address, so that idle connections
// cost a bounded number of goroutines. Connections that have sent their hello take turns in the order of arrival,
// because a member would take a refusal for this node's death.
//
// At a limit, a new connection evicts the oldest idle one. Because a member sends its hello immediately, idle outsiders
// cannot lock members out. A connection that has sent something keeps its slot for minTime, so that a burst of members
// does not cancel its own handshakes. Members that get no slot retry.
type Limiter struct {
	total, perIP int
	turns        *semaphore.Weighted

	mu    sync.Mutex
	slots []*Slot // the oldest first
}

// NewLimiter returns a Limiter without connections.
func NewLimiter(l Limits) *Limiter {
	return &Limiter{total: l.Running + l.Waiting, perIP: l.PerIP, turns: semaphore.NewWeighted(int64(l.Running))}
}

// A Slot belongs to one connection until Release.
type Slot struct {
	limiter *Limiter
	from    netip.Addr
	began   time.Time
	cancel  context.CancelCauseFunc
	active  bool // guarded by Limiter.mu: the other side has sent its hello
}

// Acquire reserves a slot for the handshake of a connection, without blocking. At a limit, it evicts an idle or slow
// handshake, or returns a RefusedError with the reason NoRoom if there is none. The returned context ends when the slot
// is released or evicted. The caller must release the slot.
func (l *Limiter) Acquire(ctx context.Context, c net.Conn) (context.Context, *Slot, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	s := &Slot{limiter: l, from: hostnet.ClientNetwork(c), began: time.Now(), cancel: cancel}
	evicted, ok := l.insert(s)
	if evicted != nil {
		evicted.cancel(errNoRoom)
	}
	if !ok {
		cancel(nil)
		return nil, nil, Refuse(NoRoom, errNoRoom)
	}
	return ctx, s, nil
}

// insert adds the slot s to the limiter. When a limit is reached, it removes another slot and returns it as evicted. ok
// is false, and s is not added, when no slot can be removed.
func (l *Limiter) insert(s *Slot) (evicted *Slot, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	sameIP := 0
	for _, other := range l.slots {
		if other.from == s.from {
			sameIP++
		}
	}
	if ipFull := sameIP >= l.perIP; ipFull || len(l.slots) >= l.total {
		i := l.evictable(s, ipFull)
		if i < 0 {
			return nil, false
		}
		evicted = l.slots[i]
		l.slots = slices.Delete(l.slots, i, i+1)
	}
	l.slots = append(l.slots, s)
	return evicted, true
}

// evictable returns the index of the slot that the new connection s may take over: the oldest inactive one or, if all
// are active, the oldest one when it is older than minTime. It returns -1 when there is none. If sameIP is true, only
// slots of the same IP address are considered.
func (l *Limiter) evictable(s *Slot, sameIP bool) int {
	oldest := -1
	for i, other := range l.slots {
		if sameIP && other.from != s.from {
			continue
		}
		if !other.active {
			return i
		}
		if oldest < 0 {
			oldest = i
		}
	}
	if oldest >= 0 && s.began.Sub(l.slots[oldest].began) >= minTime {
		return oldest
	}
	return -1
}

// Len returns the number of slots in use.
func (l *Limiter) Len() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.slots)
}

// awaitTurn records that the other side has sent its hello, and blocks until its handshake may go on. The turn ends
// with ctx, or after maxTurn.
func (s *Slot) awaitTurn(ctx context.Context) error {
	l := s.limiter
	l.mu.Lock()
	s.active = true
	l.mu.Unlock()
	if err := l.turns.Acquire(ctx, 1); err != nil {
		return err
	}
	turn, cancel := context.WithTimeout(ctx, maxTurn)
	context.AfterFunc(turn, func() {
		cancel()
		l.turns.Release(1)
	})
	return nil
}

// Release frees the slot. It may be called more than once.
func (s *Slot) Release() {
	s.cancel(nil)
	l := s.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.slots, s); i >= 0 {
		l.slots = slices.Delete(l.slots, i, i+1)
	}
}
