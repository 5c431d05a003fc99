package handshake

import (
	"context"
	"errors"
	"net"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/pullonce/pullonce/internal/support/connlimit"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// evictionGrace is how long a connection that has sent a ClientHello is protected from eviction, measured from when it
// was admitted. A handshake needs only a few milliseconds of CPU time, but can take seconds on an overloaded host.
const evictionGrace = 10 * time.Second

// maxTurn is how long a handshake counts against Limits.Running. After that, the next queued handshake may start, so
// that a stalled client cannot block the queue for long.
const maxTurn = time.Second

// errNoRoom is the context cause when a Limiter evicts a handshake.
var errNoRoom = errors.New("too many concurrent handshakes")

// Limits configures a Limiter.
type Limits struct {
	Running int // concurrent handshakes
	Waiting int // additional queued connections
	PerIP   int // running and queued connections per IP address
}

// A Limiter limits the number of unauthenticated connections, both in total and per IP address. Connections that have
// sent a ClientHello wait in a queue for their handshake. They are not rejected, because a rejected member would treat
// this node as down.
//
// When a limit is reached, a new connection evicts the oldest connection that has not sent a ClientHello. This keeps
// idle clients from locking out members, which send a ClientHello immediately. A connection that has sent its
// ClientHello cannot be evicted until it has been open for evictionGrace, so that members connecting in a burst do not
// evict each other.
type Limiter struct {
	limits Limits
	conns  connlimit.Limiter
	turns  *semaphore.Weighted
}

// NewLimiter returns a Limiter that enforces l.
func NewLimiter(l Limits) *Limiter {
	return &Limiter{
		limits: l,
		conns:  connlimit.Limiter{Protection: evictionGrace},
		turns:  semaphore.NewWeighted(int64(l.Running)),
	}
}

// A Slot is one connection's reservation in a Limiter. It is held until Release is called.
type Slot struct {
	limiter *Limiter
	conn    *connlimit.Slot
	cancel  context.CancelCauseFunc
}

// Acquire reserves a handshake slot for c without blocking. If a limit has been reached, it evicts an idle or slow
// handshake. If none can be evicted, it returns a RejectedError with reason NoRoom. The returned context is cancelled
// when the slot is released or evicted. The caller must release the slot.
func (l *Limiter) Acquire(ctx context.Context, c net.Conn) (context.Context, *Slot, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	conn := l.conns.Admit([]connlimit.Group{
		{Name: hostnet.ClientNetwork(c).String(), Limit: l.limits.PerIP},
		{Limit: l.limits.Running + l.limits.Waiting},
	}, func() { cancel(errNoRoom) })
	if conn == nil {
		cancel(nil)
		return nil, nil, Reject(NoRoom, errNoRoom)
	}
	return ctx, &Slot{l, conn, cancel}, nil
}

// Len returns the number of slots in use.
func (l *Limiter) Len() int { return l.conns.Len() }

// awaitTurn records that the ClientHello has arrived, and blocks until fewer than Limits.Running handshakes are
// running. The handshake counts against that limit until ctx is done or maxTurn elapses.
func (s *Slot) awaitTurn(ctx context.Context) error {
	l := s.limiter
	s.conn.SetBusy()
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
	s.conn.Release()
}
