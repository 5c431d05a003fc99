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

// evictionGrace is how long a handshake is protected from eviction once the other side has sent something. A member
// needs only a few milliseconds of CPU, but a starved host takes seconds to get them.
const evictionGrace = 10 * time.Second

// maxTurn is how long a handshake counts against Limits.Running. It then continues in parallel, so that a client that
// stalls after its ClientHello cannot block others for long.
const maxTurn = time.Second

// errNoRoom is the cause with which a Limiter cancels a handshake.
var errNoRoom = errors.New("too many concurrent handshakes")

// Limits are the bounds of a Limiter.
type Limits struct {
	Running int // concurrent handshakes
	Waiting int // additional queued connections
	PerIP   int // running and queued connections per IP address
}

// A Limiter limits unauthenticated connections, in total and per IP address, to bound the goroutines they use.
// Connections that have sent a ClientHello are queued in arrival order, because a rejected member would assume that
// this node is down.
//
// At a limit, a new connection evicts the oldest idle one. Members send their ClientHello immediately, so idle clients
// cannot lock them out. A connection that has sent its ClientHello keeps its slot for evictionGrace, so that members in
// a burst do not evict each other. Members that get no slot retry.
type Limiter struct {
	limits Limits
	conns  connlimit.Limiter
	turns  *semaphore.Weighted
}

// NewLimiter returns a Limiter without connections.
func NewLimiter(l Limits) *Limiter {
	return &Limiter{
		limits: l, conns: connlimit.Limiter{Protection: evictionGrace}, turns: semaphore.NewWeighted(int64(l.Running)),
	}
}

// A Slot belongs to one connection until Release.
type Slot struct {
	limiter *Limiter
	conn    *connlimit.Slot
	cancel  context.CancelCauseFunc
}

// Acquire reserves a slot for the handshake of a connection, without blocking. At a limit, it evicts an idle or slow
// handshake, or returns a RejectedError with the reason NoRoom if there is none. The returned context ends when the
// slot is released or evicted. The caller must release the slot.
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

// awaitTurn records that the ClientHello has arrived and blocks until the handshake may proceed. The turn is released
// when ctx is done or after maxTurn.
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
