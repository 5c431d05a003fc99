package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/trust"
)

// aliveTimeout is how long a member may take to show that it runs, before an operator can remove it.
const aliveTimeout = 3 * time.Second

// DrainNode makes a node drain, or makes it active again with cancel. Only a trusted node may do this with another node.
// DrainNode does not wait for the drain to finish; the result says what remains. For a node that does not run, cancel only
// frees its place in the farm's limit of draining nodes.
//
// A drain fails when the node is unknown or does not run, when that limit is reached, and when no other node can take over
// the hosted content or the vote.
func (o adminBackend) DrainNode(ctx context.Context, id string, cancel bool) (adminapi.Drain, error) {
	n := o.n
	m, known := n.gossip.Member(id)
	var waiting string
	var err error
	switch {
	case id == n.id:
		waiting, err = n.drainer.change(ctx, cancel)
	case cancel && !m.Alive():
		err = n.catalog.ReleaseDrain(ctx, id)
	case !known:
		err = adminapi.ErrUnknownID
	case !m.Alive():
		err = fmt.Errorf("%w: node %s does not run: if its host is gone for good, use p2pctl node rm", adminapi.ErrRefused, id)
	default:
		waiting, err = n.catalog.DrainNode(ctx, id, cancel)
	}
	return adminapi.Drain{Drained: err == nil && waiting == "" && !cancel, Waiting: waiting}, drainError(err)
}

// drainError converts an error of a drain to the matching error of the admin API.
func drainError(err error) error {
	if _, full := errors.AsType[*catalog.DrainLimitError](err); full {
		return fmt.Errorf("%w: %w", adminapi.ErrDrainLimit, err)
	}
	switch {
	case errors.Is(err, ErrOnlyCopy):
		return fmt.Errorf("%w: %w", adminapi.ErrLastCopy, err)
	case errors.Is(err, ErrOnlyTrusted), errors.Is(err, catalog.ErrOldRelease):
		return fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
	}
	return adminError(err)
}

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
	if err := n.catalog.ReleaseDrain(ctx, id); err != nil {
		return drainError(err)
	}
	if n.trust != nil && n.trust.Mode() == trust.Auto {
		if err := n.trust.RemoveNode(ctx, id); err != nil && !(known && errors.Is(err, trust.ErrUnknownNode)) {
			return trustError(err)
		}
	} else if !known {
		return adminapi.ErrUnknownID
	}
	n.gossip.Remove(ctx, id)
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

// MaxUnavailable returns how many nodes of the farm may drain at the same time.
func (o adminBackend) MaxUnavailable(ctx context.Context) (int, error) {
	count, err := o.n.catalog.MaxUnavailable(ctx)
	return count, adminError(err)
}

// SetMaxUnavailable sets how many nodes of the farm may drain at the same time.
func (o adminBackend) SetMaxUnavailable(ctx context.Context, nodes int) error {
	return adminError(o.n.catalog.SetMaxUnavailable(ctx, nodes))
}
