package replicas

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/sleep"
)

// avoidSlow is how long a node whose transfer has stalled is used only when there are too few others.
const avoidSlow = 10 * time.Minute

const (
	// probeEvery is the time between two probes of a node for which a push waits.
	probeEvery = time.Second
	// avoidSilent is how long a node counts as slow after errSilent. Gossip usually reports a lost host within this time.
	avoidSilent = 15 * time.Second
)

// errSilent means that a node has not answered two probes in a row.
var errSilent = errors.New("the node answers no probes")

// slowNodes holds the nodes that have recently stalled or answered no probes, so that not every push waits for them. Repairs still send
// to them, and a successful transfer clears the mark.
type slowNodes struct {
	mu    sync.Mutex
	until map[string]time.Time // by node ID
}

// record marks a node as slow for avoidSlow when err is errStalled, and for avoidSilent when it is errSilent. It clears the
// mark when err is nil. Other errors change nothing.
func (s *slowNodes) record(node string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil:
		delete(s.until, node)
	case errors.Is(err, errStalled):
		s.until[node] = time.Now().Add(avoidSlow)
	case errors.Is(err, errSilent):
		s.until[node] = time.Now().Add(avoidSilent)
	}
}

// has reports whether a node is marked as slow; see record. It deletes an expired mark.
func (s *slowNodes) has(node member.Member) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	until, found := s.until[node.ID]
	if found && time.Now().After(until) {
		delete(s.until, node.ID)
		return false
	}
	return found
}

// count returns the number of slow nodes.
func (s *slowNodes) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.until)
}

// split returns the fast and the slow ones of nodes, each in the same order.
func (s *slowNodes) split(nodes []member.Member) (fast, slow []member.Member) {
	fast = slices.DeleteFunc(slices.Clone(nodes), s.has)
	slow = slices.DeleteFunc(slices.Clone(nodes), func(n member.Member) bool { return slices.Contains(fast, n) })
	return fast, slow
}

// withStallTimeout returns a context for a short call. When the call takes longer than Config.StallTimeout, the context ends
// with errStalled.
func (c *peerClient) withStallTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, c.cfg.StallTimeout, errStalled)
}

// stalled returns the cause of ctx if ctx has ended, and otherwise err, the error of a failed call. ctx comes from withStallTimeout. If
// the result is errStalled or errSilent, stalled marks the node as slow.
func (c *peerClient) stalled(ctx context.Context, to member.Member, err error) error {
	err = causeOr(ctx, err)
	c.slow.record(to.ID, err)
	return err
}

// watch runs call and returns its error. It probes the node meanwhile. When two probes in a row fail, watch cancels call,
// marks the node as slow, and fails with errSilent. One failed probe is not enough, because it may have waited behind a blob.
func (c *peerClient) watch(ctx context.Context, to member.Member, call func(context.Context, member.Member) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var probes sync.WaitGroup
	defer probes.Wait()
	defer cancel(nil)
	probes.Go(func() {
		for to.ID != c.cfg.Node && sleep.For(ctx, probeEvery) == nil {
			if answers := c.reachable(ctx, to); !answers && !c.reachable(ctx, to) {
				cancel(errSilent)
			}
		}
	})
	err := call(ctx, to)
	if errors.Is(err, errSilent) {
		c.slow.record(to.ID, err)
	}
	return err
}

// mayAnswerLater reports whether a node may answer a second call after err. A silent node may only be busy. A node without a
// connection may have just restarted: after a refused connection, gRPC fails all calls until its next dial.
func mayAnswerLater(err error) bool {
	return errors.Is(err, errSilent) || status.Code(err) == codes.Unavailable
}

// retry runs call for all nodes at the same time, and returns the errors in the order of nodes. Unlike watch, it does not give up on
// a silent node.
func (c *peerClient) retry(ctx context.Context, nodes []member.Member, call func(context.Context, member.Member) error) []error {
	return onEach(nodes, func(node member.Member) error {
		_ = c.reachable(ctx, node) // if the node has restarted, the probe waits for the next dial
		return call(ctx, node)
	})
}
