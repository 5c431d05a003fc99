package transfer

import (
	"math/rand/v2"
	"slices"
	"sync"

	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// children tracks the nodes that have registered with this node for a blob. See swarm.Tree.
type children struct {
	mu   sync.Mutex
	tree *swarm.Tree[string] // nil until the first child registers
}

// admit either accepts the sender of q as a child or returns a reply that redirects it to an existing child. If the
// sender is accepted, the reply is nil and the caller must call leave when the registration ends.
//
// Gateways from other zones are always accepted, and are never the target of a redirect.
func (c *children) admit(
	r *resources, q *transferpb.RegisterRequest,
) (delegation *transferpb.RegisterReply, leave func()) {
	id := q.GetNode().GetId()
	if q.GetNode().GetZone() != r.cfg.Self.Zone {
		return nil, func() {}
	}

	usable := func(child string) bool {
		skipped := slices.Contains(q.GetLost(), child) || slices.Contains(q.GetTried(), child)
		return !skipped && !r.isImpaired(child)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tree == nil {
		c.tree = swarm.NewTree[string](rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64())))
	}

	if parent, neighbours, delegated := c.tree.Admit(id, usable); delegated {
		return &transferpb.RegisterReply{Redirect: parent, Delegated: true, Neighbours: neighbours}, nil
	}

	return nil, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.tree.Remove(id)
	}
}
