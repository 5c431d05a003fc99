package transfer

import (
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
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
// Gateways from other zones are always accepted, and are never the target of a redirect. The owner of blob d also
// always accepts its successor, because only direct children notice promptly when the owner fails.
func (c *children) admit(
	r *resources, d oci.Digest, q *transferpb.RegisterRequest,
) (delegation *transferpb.RegisterReply, leave func()) {
	id := q.GetNode().GetId()
	if q.GetNode().GetZone() != r.cfg.Self.Zone {
		return nil, func() {}
	}

	mayDelegate := !r.isOwnSuccessor(d, id)
	usable := func(child string) bool {
		skipped := slices.Contains(q.GetLost(), child) || slices.Contains(q.GetTried(), child)
		return mayDelegate && !skipped && !r.isImpaired(child)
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

// isOwnSuccessor reports whether this node owns blob d and node id would take over from it. It uses only this node's
// view of the farm. The lost nodes that requests list can differ, which would make several senders the successor.
func (r *resources) isOwnSuccessor(d oci.Digest, id string) bool {
	view := r.members.View()
	lost := r.tracker.Lost()
	self := r.cfg.Self.ID
	return view.OwnerWithout(d, lost...) == self && view.OwnerWithout(d, append(lost, self)...) == id
}
