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
// timing.Remember.
type Status int

const (
	// Responsive means that the peer has no recent failed probe.
	Responsive Status = iota
	// Silent means that a probe has had no response for longer than Network.Patience. The peer may only be busy.
	Silent
	// Down means that the peer refuses connections, or that another node responds at its address.
	Down
)

// maxRecords bounds the peers that count as silent or down.
const maxRecords = 8192

// MaxParallel is how many nodes are called at the same time when all members are queried.
const MaxParallel = 64

// A probe is one ping in flight. All callers that want to know about the peer share it, and no timeout of theirs
// cancels it.
type probe struct {
	started   time.Time
	done      chan struct{}
	responded bool // valid when done is closed
}

// StatusOf returns the current Status of a peer.
func (n *Network) StatusOf(id string) Status {
	status, _ := n.records.Get(id)
	return status
}

// Lost returns the ids of the peers that are silent or down.
func (n *Network) Lost() []string { return n.records.Keys() }

// MarkAlive records that a message of the peer has arrived.
func (n *Network) MarkAlive(id string) { n.records.Remove(id) }

func (n *Network) markLost(id string, status Status) {
	if n.StatusOf(id) == Responsive {
		n.lostCount.Add(1)
		n.log.Info("node lost", slog.String("peer", id), slog.Bool("refuses", status == Down))
	}
	n.records.Set(id, status)
}

// Patience returns how long to wait for a silent peer before another source is added. It grows with the response times
// of peers and with the pauses of this process, because on busy hosts everything is slow at once.
func (n *Network) Patience() time.Duration {
	return min(max(n.responses.Extend(timing.MinPatience), n.pauses.Extend(timing.MinPatience)), timing.MaxPatience)
}

// NotePause records how late a timer of this process has fired.
func (n *Network) NotePause(late time.Duration) { n.pauses.Observe(late) }

// pausesPerTransfer estimates how often the transfer of a piece waits for a CPU, at both ends together.
const pausesPerTransfer = 100

// CPUDelay returns how much longer a transfer may take because this host is short of CPU. It is close to 0 on a quiet
// host.
func (n *Network) CPUDelay() time.Duration {
	return min(pausesPerTransfer*n.pauses.Recent(), timing.MaxPatience-timing.MinPatience)
}

// busyPause is the delay of a timer that shows a shortage of CPU. On a quiet host timers are late by about 1 ms. On one
// whose run queue is never empty, most still are, but one in ten is later than this.
const busyPause = 15 * time.Millisecond

// IsShortOfCPU reports whether this process has lately been kept waiting for a CPU. What it measures of other nodes
// then says little about them.
func (n *Network) IsShortOfCPU() bool { return n.pauses.Recent() >= busyPause }

// Reachable reports whether a peer responds to a ping, and updates its Status. It waits until the peer's connection has
// been idle for Patience, and returns false at once when the peer refuses the connection.
func (n *Network) Reachable(ctx context.Context, m member.Member) bool {
	conn, err := n.Conn(m.PeerAddr)
	if err != nil {
		return false
	}
	p := n.startProbe(m)
	if n.awaitQuiet(ctx, conn, p.started, 1, p.done) {
		n.markLost(m.ID, Silent)
		return false
	}
	return chans.IsClosed(p.done) && p.responded
}

// awaitQuiet blocks until conn has been idle for 1/share of Patience, counted from since at the earliest. It returns
// false when done is closed or ctx ends first.
func (n *Network) awaitQuiet(
	ctx context.Context, conn *Conn, since time.Time, share time.Duration, done <-chan struct{},
) bool {
	for {
		left := n.Patience()/share - min(time.Since(since), conn.Silent())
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
		n.NotePause(late)
		since = since.Add(late) // the response may have arrived while this process was paused
	}
}

// startProbe returns the probe that is in flight to a peer, and starts one if there is none.
func (n *Network) startProbe(m member.Member) *probe {
	n.mu.Lock()
	defer n.mu.Unlock()
	if p := n.probes[m.ID]; p != nil {
		return p
	}
	p := &probe{started: time.Now(), done: make(chan struct{})}
	n.probes[m.ID] = p
	go func() { // it ends when its connection is closed, at the latest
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
	ctx, cancel := context.WithTimeout(noContext{}, timing.Silence)
	defer cancel()
	start, patience := time.Now(), n.Patience()
	id, _, err := n.ping(ctx, m.PeerAddr)
	if err != nil && time.Since(start) < patience { // the connection may have led to the peer's previous process
		id, _, err = n.ping(ctx, m.PeerAddr)
	}
	took := time.Since(start)
	switch {
	case err == nil && id == m.ID:
		// One peer that was frozen must not make the patience jump to its maximum.
		n.responses.Observe(min(took, patience))
		n.MarkAlive(m.ID)
		return true
	case errors.Is(err, ErrClosed):
	case took < patience:
		n.markLost(m.ID, Down)
	default:
		n.markLost(m.ID, Silent)
	}
	return false
}

// ping calls the node at a peer address and returns its ID and its reply.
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

// ClockOffset returns how much a node's clock is ahead of this host's clock; it is negative when the node's clock is
// behind. It is wrong by at most half the time that the call took.
func (n *Network) ClockOffset(ctx context.Context, m member.Member) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, n.Patience())
	defer cancel()
	sent := time.Now()
	_, reply, err := n.ping(ctx, m.PeerAddr)
	if err != nil {
		return 0, err
	}
	return time.Unix(0, reply.GetTimeNs()).Sub(sent.Add(time.Since(sent) / 2)), nil
}

// AwaitSilence blocks until a peer is silent or down, and returns false when ctx ends first. It pings the peer only
// while nothing else arrives from it.
func (n *Network) AwaitSilence(ctx context.Context, m member.Member) bool {
	conn, err := n.Conn(m.PeerAddr)
	if err != nil {
		return true
	}
	for ctx.Err() == nil {
		if n.StatusOf(m.ID) == Responsive && !n.awaitQuiet(ctx, conn, time.Now(), 2, nil) {
			return false
		}
		if !n.Reachable(ctx, m) {
			return ctx.Err() == nil
		}
	}
	return false
}

// ErrSilent is returned by Watch when the peer stops responding to pings.
var ErrSilent = errors.New("node stopped responding")

// Watch runs call and returns its error. When the peer falls silent, Watch cancels the call and returns ErrSilent. It
// is for calls that are cheap to retry or to skip; a search for content adds a source instead.
func (n *Network) Watch(ctx context.Context, m member.Member, call func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		if n.AwaitSilence(ctx, m) {
			cancel(ErrSilent)
		}
	})
	err := call(ctx)
	cancel(nil)
	watcher.Wait()
	if err != nil && errors.Is(context.Cause(ctx), ErrSilent) {
		return errors.Join(ErrSilent, err)
	}
	return err
}
