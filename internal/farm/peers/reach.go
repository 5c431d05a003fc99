package peers

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// MarkLost puts a node on the list of lost nodes for Config.LostFor, counts it for Stats, and logs it. ctx is that of the
// failed probe. MarkLost does nothing when ctx has ended, because probes of healthy nodes fail then too.
func (n *Network) MarkLost(ctx context.Context, id string) {
	if ctx.Err() != nil {
		return
	}
	n.lostCount.Add(1)
	n.log.Info("node lost", slog.String("peer", id), slog.Duration("for", n.cfg.LostFor))
	n.lost.Add(id)
}

// MarkAlive removes a node from the list of lost nodes. Call it when a message of the node has arrived.
func (n *Network) MarkAlive(id string) { n.lost.Remove(id) }

// Lost returns the ids of the nodes that were found unreachable within Config.LostFor and have not answered since.
func (n *Network) Lost() []string { return n.lost.Keys() }

// Reachable reports whether a node answers a ping within Config.ProbeTimeout. It returns false at once when the node
// refuses the connection, and also when another node answers at the address. A node that answers is removed from the list
// of lost nodes.
func (n *Network) Reachable(ctx context.Context, m member.Member) bool {
	id, _, err := n.ping(ctx, m.PeerAddr)
	if err != nil || id != m.ID {
		return false
	}
	n.MarkAlive(id)
	return true
}

// ClockOffset returns how much a node's clock is ahead of this host's clock; it is negative when
// the node's clock is behind. It is wrong by at most half the time that the call took.
func (n *Network) ClockOffset(ctx context.Context, m member.Member) (time.Duration, error) {
	sent := time.Now()
	_, reply, err := n.ping(ctx, m.PeerAddr)
	if err != nil {
		return 0, err
	}
	return time.Unix(0, reply.GetTimeNs()).Sub(sent.Add(time.Since(sent) / 2)), nil
}

// ping calls the node at a peer address and returns its ID and its reply. It waits for
// Config.ProbeTimeout at most.
func (n *Network) ping(ctx context.Context, address string) (id string, reply *peerspb.PingReply, err error) {
	c, err := n.Conn(address)
	if err != nil {
		return "", nil, err
	}
	ctx, cancel := n.Latency.WithTimeout(ctx, n.cfg.ProbeTimeout)
	defer cancel()
	client, request, answering := peerspb.NewPeersClient(c), &peerspb.PingRequest{}, &grpcpeer.Peer{}
	reply, err = client.Ping(ctx, request, grpc.Peer(answering))
	if err != nil && ctx.Err() == nil && n.accepts(ctx, address) {
		// gRPC does not dial for a while after a refusal. The node may have restarted since then.
		c.redial.record(nil)
		reply, err = client.Ping(ctx, request, grpc.Peer(answering), grpc.WaitForReady(true))
	}
	if err != nil {
		return "", nil, cmp.Or(context.Cause(ctx), err)
	}
	if certified, ok := answering.AuthInfo.(peerid.Holder); ok && certified.PeerID() != "" {
		return certified.PeerID(), reply, nil
	}
	return reply.GetNode(), reply, nil
}

// accepts reports whether a new connection to address can be opened now, and closes it again. With TLS, both sides must
// accept each other's certificate.
func (n *Network) accepts(ctx context.Context, address string) bool {
	raw, err := n.cfg.Dial(ctx, address)
	if err != nil {
		return false
	}
	if n.dialer != nil {
		return n.dialer.accepts(ctx, raw, address)
	}
	_ = raw.Close()
	return true
}

// MaxParallel is how many nodes are called at the same time when all members are asked.
const MaxParallel = 64

// Unreachable probes all given members in parallel and returns the ids of those that do not answer.
// It also adds them to the list of lost nodes. It blocks for Config.ProbeTimeout at most, for each
// MaxParallel members. When ctx ends, members whose probe has not failed yet do not count as lost.
func (n *Network) Unreachable(ctx context.Context, members []member.Member) []string {
	var mu sync.Mutex
	var gone []string
	var g errgroup.Group
	g.SetLimit(MaxParallel)
	for _, m := range members {
		g.Go(func() error {
			if !n.Reachable(ctx, m) && ctx.Err() == nil {
				mu.Lock()
				defer mu.Unlock()
				gone = append(gone, m.ID)
			}
			return nil
		})
	}
	_ = g.Wait() // none fails
	for _, id := range gone {
		n.lost.Add(id)
	}
	return gone
}

// hasHeard reports whether the connection to a node has brought data lately. On a slow link, a ping waits behind pieces.
func (n *Network) hasHeard(m member.Member) bool {
	c, err := n.Conn(m.PeerAddr)
	return err == nil && time.Since(c.LastData()) < n.cfg.Silence
}

// ErrSilent is returned by Watch when the node does not answer probes any more.
var ErrSilent = errors.New("node stopped answering")

// Watch runs call, which may take long, and returns its error. It pings the node every Config.Silence meanwhile. When a
// ping fails and no data arrives, Watch cancels the context of call, waits until call has returned, and returns ErrSilent.
func (n *Network) Watch(ctx context.Context, m member.Member, call func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	done := make(chan error, 1)
	go func() { done <- call(ctx) }()
	probe := time.NewTicker(n.cfg.Silence)
	defer probe.Stop()
	for {
		select {
		case err := <-done:
			return err
		case <-probe.C:
			if !n.Reachable(ctx, m) && !n.hasHeard(m) {
				cancel(ErrSilent)
				return errors.Join(ErrSilent, <-done)
			}
		}
	}
}
