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

// minTime is how long a handshake is protected from eviction once the other side has sent something. A member needs
// only a few milliseconds of CPU, but a starved host takes seconds to get them.
const minTime = 10 * time.Second

// maxTurn is how long a handshake delays those that wait. It then goes on beside them, so that a client that sends its
// hello and nothing more holds nobody up for long.
const maxTurn = time.Second

// errNoRoom is the cause with which a Limiter cancels a handshake.
var errNoRoom = errors.New("too many concurrent handshakes")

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
	limits Limits
	conns  connlimit.Limiter
	turns  *semaphore.Weighted
}

// NewLimiter returns a Limiter without connections.
func NewLimiter(l Limits) *Limiter {
	return &Limiter{
		limits: l, conns: connlimit.Limiter{Protection: minTime}, turns: semaphore.NewWeighted(int64(l.Running)),
	}
}

// A Slot belongs to one connection until Release.
type Slot struct {
	limiter *Limiter
	conn    *connlimit.Slot
	cancel  context.CancelCauseFunc
}

// Acquire reserves a slot for the handshake of a connection, without blocking. At a limit, it evicts an idle or slow
// handshake, or returns a RefusedError with the reason NoRoom if there is none. The returned context ends when the slot
// is released or evicted. The caller must release the slot.
func (l *Limiter) Acquire(ctx context.Context, c net.Conn) (context.Context, *Slot, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	conn := l.conns.Admit([]connlimit.Group{
		{Name: hostnet.ClientNetwork(c).String(), Limit: l.limits.PerIP},
		{Limit: l.limits.Running + l.limits.Waiting},
	}, func() { cancel(errNoRoom) })
	if conn == nil {
		cancel(nil)
		return nil, nil, Refuse(NoRoom, errNoRoom)
	}
	return ctx, &Slot{l, conn, cancel}, nil
}

// Len returns the number of slots in use.
func (l *Limiter) Len() int { return l.conns.Len() }

// awaitTurn records that the other side has sent its hello, and blocks until its handshake may go on. The turn ends
// with ctx, or after maxTurn.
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
