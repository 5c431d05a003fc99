package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
)

// aliveTimeout is how long a member may take to show that it runs, before an operator can remove it.
const aliveTimeout = 3 * time.Second

// RemoveNode removes a node from the farm whose host is gone for good. Its certificate becomes void first, because that
// needs a quorum. Then the ring changes, so that other nodes copy what the node had, and another node gets its vote.
//
// It fails with adminapi.ErrRefused for this node and for a node that still answers, and with adminapi.ErrUnknownID for an
// unknown one. It also fails when this node is not trusted, and without a quorum.
func (o adminBackend) RemoveNode(ctx context.Context, id string) error {
	n := o.n
	m, known := n.gossip.Member(id)
	switch {
	case id == n.id:
		return fmt.Errorf("%w: it is this node: use p2pctl leave", adminapi.ErrRefused)
	case !n.isTrusted(n.id):
		return adminapi.ErrNotTrusted
	case m.Alive() && o.answers(ctx, id):
		return fmt.Errorf("%w: node %s runs: use p2pctl node drain, and then p2pctl leave on its host", adminapi.ErrRefused, id)
	}
	if n.trust != nil && n.trust.Mode() == trust.Auto {
		if err := n.trust.RemoveNode(ctx, id); err != nil && !(known && errors.Is(err, trust.ErrUnknownNode)) {
			return trustError(err)
		}
	} else if !known {
		return adminapi.ErrUnknownID
	}
	n.gossip.Remove(id)
	return nil
}

// JoinedNodes implements adminapi.Maintenance.
func (o adminBackend) JoinedNodes(ctx context.Context) ([]string, error) {
	switch n := o.n; {
	case n.trust == nil || n.trust.Mode() != trust.Auto:
		return nil, nil
	case !n.isTrusted(n.id):
		return nil, adminapi.ErrNotTrusted
	}
	ids, err := o.n.trust.JoinedNodes(ctx)
	return ids, trustError(err)
}

// answers reports whether a member runs and can be reached.
func (o adminBackend) answers(ctx context.Context, id string) bool {
	ctx, cancel := context.WithTimeout(ctx, aliveTimeout)
	defer cancel()
	_, err := o.StatusOf(ctx, id)
	return err == nil
}
