package peers

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/chans"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// A Status is this node's view of a peer's health. It comes from the last probe of the peer, and expires after
// timing.HintTTL.
type Status int

const (
	// Responsive means that the peer has no recent failed probe.
	Responsive Status = iota
	// Unresponsive means that a probe has had no response for longer than Network.HedgeDelay. The peer may only be
	// busy.
	Unresponsive
	// Down means that the peer refuses connections, or that another node responds at its address.
	Down
)

// maxStatuses limits the number of peers tracked as Unresponsive or Down.
const maxStatuses = 8192

// MaxParallel limits concurrency when querying all members.
const MaxParallel = 64

// A probe is an in-flight ping, shared by all callers that are checking the same peer. It continues even if a caller
// times out.
type probe struct {
	started   time.Time
	done      chan struct{}
	responded bool // valid when done is closed
}

// StatusOf returns the current Status of a peer.
func (n *Network) StatusOf(id string) Status {
	status, _ := n.statuses.Get(id)
	return status
}

// Lost returns the IDs of peers that are Unresponsive or Down.
func (n *Network) Lost() []string { return n.statuses.Keys() }

// MarkAlive marks a peer as Responsive after a message is received from it.
func (n *Network) MarkAlive(id string) { n.statuses.Remove(id) }

func (n *Network) markLost(id string, status Status) {
	if n.StatusOf(id) == Responsive {
		n.lostCount.Add(1)
		n.log.Info("node lost", slog.String("peer", id), slog.Bool("refuses", status == Down))
	}
	n.statuses.Set(id, status)
}

// HedgeDelay returns how long to wait for an unresponsive peer before also trying another source. The delay grows when
// most peers respond slowly or this host is overloaded. One slow peer does not affect it; see measureLoad.
func (n *Network) HedgeDelay() time.Duration {
	return min(max(n.responses.Extend(timing.MinHedgeDelay), n.pauses.Extend(timing.MinHedgeDelay)),
		timing.MaxHedgeDelay)
}

// RecordPause records a local scheduling delay, measured as how late a timer fired.
func (n *Network) RecordPause(late time.Duration) { n.pauses.Observe(late) }

// pausesPerTransfer estimates how many scheduling delays the sender and receiver incur during one piece transfer.
const pausesPerTransfer = 100

// CPUDelay returns how much to extend a transfer's timeout to compensate for local CPU contention. It is near zero on
// an idle host.
func (n *Network) CPUDelay() time.Duration {
	return min(pausesPerTransfer*n.pauses.Recent(), timing.MaxHedgeDelay-timing.MinHedgeDelay)
}

// starvationThreshold is the timer delay that indicates CPU starvation. Timers normally fire about 1 ms late. On a
// saturated host, about one timer in ten exceeds this threshold.
const starvationThreshold = 15 * time.Millisecond

// IsCPUStarved reports whether this process was recently starved of CPU, which makes its measurements of peers
// unreliable.
func (n *Network) IsCPUStarved() bool { return n.pauses.Recent() >= starvationThreshold }

// Reachable reports whether a peer responds to a ping, and updates the peer's Status. It gives up if no data arrives
// from the peer for HedgeDelay. If the connection is refused, it returns false immediately.
func (n *Network) Reachable(ctx context.Context, m member.Member) bool {
	conn, err := n.Conn(m.PeerAddr)
	if err != nil {
		return false
	}

	p := n.startProbe(m)
	if n.awaitIdle(ctx, conn, p.started, 1, p.done) {
		n.markLost(m.ID, Unresponsive)
		return false
	}
	return chans.IsClosed(p.done) && p.responded
}

// awaitIdle waits until conn has received nothing for HedgeDelay()/share, and then returns true. Idle time before the
// given start time does not count. awaitIdle returns false if done is closed or ctx is cancelled first.
func (n *Network) awaitIdle(
	ctx context.Context, conn *Conn, since time.Time, share time.Duration, done <-chan struct{},
) bool {
	for {
		left := n.HedgeDelay()/share - min(time.Since(since), conn.IdleTime())
		if left <= 0 {
			return true
		}

		due := time.Now().Add(left)
		select {
		case <-done:
			return false
		case <-ctx.Done():
			return false
		case <-time.After(left):
		}

		late := time.Since(due)
		n.RecordPause(late)
		since = since.Add(late) // the response may have arrived while this process was paused
	}
}

// startProbe starts a probe of m, or returns the probe that is already in flight.
func (n *Network) startProbe(m member.Member) *probe {
	n.mu.Lock()
	defer n.mu.Unlock()

	if p := n.probes[m.ID]; p != nil {
		return p
	}

	p := &probe{started: time.Now(), done: make(chan struct{})}
	n.probes[m.ID] = p
	go func() { // closing the connection also stops this goroutine
		p.responded = n.runProbe(m)

		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.probes, m.ID)
		close(p.done)
	}()
	return p
}

// runProbe pings a peer, records the result, and reports whether the peer has responded.
func (n *Network) runProbe(m member.Member) bool {
	ctx, cancel := context.WithTimeout(backgroundContext{}, timing.IdleTimeout)
	defer cancel()

	start := time.Now()
	hedgeDelay := n.HedgeDelay()
	responded := make(chan struct{})
	defer time.AfterFunc(slowResponse, func() { n.measureLoad(m.PeerAddr, responded) }).Stop()

	id, _, err := n.ping(ctx, m.PeerAddr)
	if err != nil && time.Since(start) < hedgeDelay { // retry in case the connection was stale
		id, _, err = n.ping(ctx, m.PeerAddr)
	}

	took := time.Since(start)
	switch {
	case err == nil && id == m.ID:
		n.recordResponse()
		close(responded)
		n.MarkAlive(m.ID)
		return true
	case errors.Is(err, ErrClosed):
	case took < hedgeDelay:
		n.markLost(m.ID, Down)
	default:
		n.markLost(m.ID, Unresponsive)
	}
	return false
}

func (n *Network) ping(ctx context.Context, address string) (id string, reply *peerspb.PingReply, err error) {
	c, err := n.Conn(address)
	if err != nil {
		return "", nil, err
	}

	responder := &grpcpeer.Peer{}
	reply, err = peerspb.NewPeersClient(c).Ping(ctx, &peerspb.PingRequest{}, grpc.Peer(responder))
	if err != nil {
		return "", nil, err
	}
	return responder.AuthInfo.(connInfo).peer.ID, reply, nil
}

// ClockOffset returns how far a node's clock is ahead of the local clock. The result is negative if the node's clock is
// behind, and is accurate to within half the round-trip time.
func (n *Network) ClockOffset(ctx context.Context, m member.Member) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, n.HedgeDelay())
	defer cancel()
	sent := time.Now()
	_, reply, err := n.ping(ctx, m.PeerAddr)
	if err != nil {
		return 0, err
	}
	return time.Unix(0, reply.GetTimeNs()).Sub(sent.Add(time.Since(sent) / 2)), nil
}

// AwaitUnresponsive blocks until a peer is Unresponsive or Down. It returns false if ctx is done first. It sends pings
// only while the connection is idle.
func (n *Network) AwaitUnresponsive(ctx context.Context, m member.Member) bool {
	conn, err := n.Conn(m.PeerAddr)
	if err != nil {
		return true
	}

	// Send the first ping early, because the peer may have failed before the call began.
	for share := time.Duration(10); ctx.Err() == nil; share = 2 {
		if n.StatusOf(m.ID) == Responsive && !n.awaitIdle(ctx, conn, time.Now(), share, nil) {
			return false
		}
		if !n.Reachable(ctx, m) {
			return ctx.Err() == nil
		}
	}
	return false
}

// ErrUnresponsive is returned by Watch when the peer stops responding to pings.
var ErrUnresponsive = errors.New("node stopped responding")

// Watch runs call and returns its error. If the peer becomes unresponsive, Watch cancels the call and returns an error
// wrapping ErrUnresponsive.
//
// An unresponsive peer may only be busy, so use Watch only for calls that are cheap to retry or skip. When fetching
// content, leave the call running and try an additional source.
func (n *Network) Watch(ctx context.Context, m member.Member, call func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		if n.AwaitUnresponsive(ctx, m) {
			cancel(ErrUnresponsive)
		}
	})

	err := call(ctx)
	cancel(nil)
	watcher.Wait()

	if err != nil && errors.Is(context.Cause(ctx), ErrUnresponsive) {
		return errors.Join(ErrUnresponsive, err)
	}
	return err
}
