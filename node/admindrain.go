package node

import (
	"context"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// aliveTimeout is how long a member may take to show that it runs, before an operator can remove it.
const aliveTimeout = 3 * time.Second

// RemoveNode removes a node from the farm whose host is gone for good.
//
// It fails with adminapi.ErrRefused for this node and for a node that still answers, and with adminapi.ErrUnknownID for an
// unknown one. It also fails when this node is not trusted, and without a quorum.
func (o adminBackend) RemoveNode(ctx context.Context, id string) error {
	n := o.n
	m, known := n.gossip.Member(id)
	switch {
	case id == n.id:
		return fmt.Errorf("%w: it is this node", adminapi.ErrRefused)
	case !n.isServer(n.id):
		return adminapi.ErrNotTrusted
	case m.Alive() && o.answers(ctx, id):
		return fmt.Errorf("%w: node %s runs: use p2pctl node drain, and then stop it", adminapi.ErrRefused, id)
	}
	if !known {
		return adminapi.ErrUnknownID
	}
	n.gossip.Remove(id)
	return nil
}

// answers reports whether a member runs and can be reached.
func (o adminBackend) answers(ctx context.Context, id string) bool {
	ctx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	_, err := o.StatusOf(ctx, id)
	return err == nil
}
