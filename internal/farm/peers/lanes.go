package peers

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/lane"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/timing"
)

const (
	maxLanes        = 8 // per peer
	laneIdleTimeout = 10 * time.Second
	// laneBackoff is how long to wait before dialing another lane to a peer after a dial fails. It is also how long new
	// lanes use encryption after an unencrypted lane fails.
	laneBackoff = time.Minute
)

// An Invoker makes unary gRPC calls.
type Invoker interface {
	Invoke(ctx context.Context, method string, request, reply any, opts ...grpc.CallOption) error
}

// ErrDeclined indicates that a peer responded normally but will not currently send or accept a piece.
var ErrDeclined = errors.New("piece request declined")

// TransferPiece transfers a piece of size bytes to or from the node with the given ID. The move callback must make a
// single RPC and return nil only if the piece arrived intact. If its isUnencrypted argument is true, the RPC may use
// bulk.Message.File.
//
// TransferPiece prefers a free lane, and retries on the ordinary connection if the lane fails. It also retries after
// any error on an unencrypted lane, because the cause may be a network attacker rather than the peer. It does not retry
// once ctx is done.
func (c *Conn) TransferPiece(
	ctx context.Context, id string, size int64, move func(_ Invoker, isUnencrypted bool) error,
) error {
	l := c.lanes.take(id)
	if l != nil {
		call := &laneCall{pool: &c.lanes, lane: l}
		isUnencrypted := l.socket.isUnencrypted
		err := move(call, isUnencrypted)
		call.release()

		isCancelled := ctx.Err() != nil
		isSuspect := isUnencrypted && err != nil && !errors.Is(err, ErrDeclined)
		hasFailed := !isCancelled && (call.isBroken || isSuspect)
		if isUnencrypted && call.isBroken {
			hasFailed = true // even if ctx was cancelled, since a stalled lane may be the cause
		}
		if hasFailed {
			c.lanes.recordFailure(isUnencrypted)
		}

		isAuthentic := !hasFailed && !isUnencrypted
		if err == nil || isCancelled || isAuthentic {
			return err
		}
	}

	began := time.Now()
	err := move(peerid.Bind(c, id), false)
	if isFast := time.Since(began) < timing.MinHedgeDelay; l == nil && err == nil && isFast {
		c.lanes.recordMiss(size)
	}
	return err
}

type outgoingLane struct {
	network *Network
	socket  *laneConn
	client  *lane.Client
	idle    *time.Timer
}

// A laneCall borrows a lane for one call. It releases the lane as soon as the call returns, so that the lane is free
// while the piece is hashed and written.
type laneCall struct {
	pool     *lanePool
	lane     *outgoingLane // nil after release
	isBroken bool
}

// Invoke implements Invoker. It applies a short timeout on unencrypted lanes, so that a stalled lane is not mistaken
// for a slow peer.
func (c *laneCall) Invoke(ctx context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	defer c.release()
	if n := c.lane.network; c.lane.socket.isUnencrypted {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, n.HedgeDelay()+n.CPUDelay())
		defer cancel()
	}
	return c.lane.client.Invoke(ctx, method, request, reply)
}

func (c *laneCall) release() {
	if c.lane != nil {
		c.isBroken = c.lane.client.Err() != nil
		c.pool.release(c.lane)
		c.lane = nil
	}
}

// A lanePool holds the lanes to one peer.
type lanePool struct {
	dial    func(ctx context.Context, unencrypted bool) (*outgoingLane, error)
	cost    int64 // Config.LaneCost
	dialing sync.WaitGroup

	mu           sync.Mutex
	open, free   []*outgoingLane    // free is LIFO, so surplus lanes stay idle and time out
	stopDialing  context.CancelFunc // nil unless a dial is in flight
	missedBytes  int64              // bytes transferred without a free lane
	lastMiss     time.Time
	noDialUntil  time.Time // see laneBackoff
	encryptUntil time.Time
	isClosed     bool
}

// take returns a free lane to the given node, or nil. The caller must release the lane.
func (p *lanePool) take(id string) *outgoingLane {
	p.mu.Lock()
	defer p.mu.Unlock()

	last := len(p.free) - 1
	if last < 0 || p.free[last].socket.secured.peer.ID != id {
		return nil
	}

	l := p.free[last]
	p.free = p.free[:last]
	l.idle.Stop()
	return l
}

// release returns l to the pool, or closes it if it cannot be reused.
func (p *lanePool) release(l *outgoingLane) {
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case !slices.Contains(p.open, l):
	case l.client.Err() != nil, l.socket.isUnencrypted && time.Now().Before(p.encryptUntil):
		p.remove(l)
	default:
		p.free = append(p.free, l)
		l.idle.Reset(laneIdleTimeout)
	}
}

// recordFailure is called when a lane fails. It closes all free lanes, because they would probably fail too.
func (p *lanePool) recordFailure(isUnencrypted bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if isUnencrypted {
		p.encryptUntil = time.Now().Add(laneBackoff)
	}
	for len(p.free) > 0 {
		p.remove(p.free[0])
	}
}

// recordMiss records that a piece of size bytes was transferred without a lane. Once such pieces add up to p.cost
// bytes, it dials a lane in the background.
func (p *lanePool) recordMiss(size int64) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if now.Sub(p.lastMiss) > laneIdleTimeout {
		p.missedBytes = 0
	}
	p.missedBytes += size
	p.lastMiss = now

	mayDial := p.stopDialing == nil && !p.isClosed && len(p.open) < maxLanes && now.After(p.noDialUntil)
	if !mayDial || p.missedBytes < p.cost {
		return
	}

	ctx, cancel := context.WithTimeout(backgroundContext{}, timing.IdleTimeout)
	p.stopDialing = cancel
	p.missedBytes = 0
	unencrypted := now.After(p.encryptUntil)
	p.dialing.Go(func() {
		defer cancel()
		p.add(p.dial(ctx, unencrypted))
	})
}

// add adds a newly dialed lane to the pool, or starts a backoff if the dial failed with err.
func (p *lanePool) add(l *outgoingLane, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.stopDialing = nil
	switch {
	case errors.Is(err, errUnencryptedLane):
		p.encryptUntil = time.Now().Add(laneBackoff)
	case err != nil:
		p.noDialUntil = time.Now().Add(laneBackoff)
	case p.isClosed, l.socket.isUnencrypted && time.Now().Before(p.encryptUntil):
		_ = l.socket.Close()
	default:
		l.idle = time.AfterFunc(laneIdleTimeout, func() { p.expire(l) })
		p.open = append(p.open, l)
		p.free = append(p.free, l)
	}
}

func (p *lanePool) expire(l *outgoingLane) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if slices.Contains(p.free, l) {
		p.remove(l)
	}
}

// remove closes a lane. The caller holds mu.
func (p *lanePool) remove(l *outgoingLane) {
	isIt := func(other *outgoingLane) bool { return other == l }
	p.open = slices.DeleteFunc(p.open, isIt)
	p.free = slices.DeleteFunc(p.free, isIt)
	l.idle.Stop()
	go func() { _ = l.socket.Close() }() // Close waits for sendfile, which can block on the disk
}

func (p *lanePool) close() {
	defer p.dialing.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()

	p.isClosed = true
	for len(p.open) > 0 {
		p.remove(p.open[0])
	}
	if p.stopDialing != nil {
		p.stopDialing()
	}
}
