package copies

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/member"
)

// avoidSlow is how long a node whose transfer has stalled is used only when there are too few others.
const avoidSlow = 10 * time.Minute

// slowNodes holds the nodes whose last transfer has stalled, so that not every push waits for them. Repairs still send to
// them, and show when they are fast again.
type slowNodes struct {
	mu    sync.Mutex
	until map[string]time.Time // by node ID
}

// record marks a node as slow for avoidSlow when err is errStalled, and clears the mark when err is nil. Other errors change
// nothing.
func (s *slowNodes) record(node string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil:
		delete(s.until, node)
	case errors.Is(err, errStalled):
		s.until[node] = time.Now().Add(avoidSlow)
	}
}

// has reports whether a node is marked as slow, because a transfer stalled within avoidSlow. It deletes an expired mark.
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

// stalled returns the error of a short call to a node that has failed with err. When ctx has ended because the call took too
// long, that is errStalled, and the node counts as slow.
func (c *peerClient) stalled(ctx context.Context, to member.Member, err error) error {
	err = causeOr(ctx, err)
	c.slow.record(to.ID, err)
	return err
}
