package node

import (
	"context"
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/sleep"
)

const (
	// foundPoll is how often a node checks whether it belongs to a catalog.
	foundPoll = 500 * time.Millisecond
	// foundDelay is how long the first node in `join` waits for the other ones before it founds a catalog.
	foundDelay = 35 * time.Second
)

// foundCatalog founds the farm's catalog if this node may. It returns when the node belongs to a catalog or ctx ends.
func (n *Node) foundCatalog(ctx context.Context) error {
	began := time.Now()
	for n.server && n.catalog.ID() == "" {
		if n.mayFound(ctx, time.Since(began)) {
			err := n.catalog.Found(ctx)
			if err != nil && !errors.Is(err, catalog.ErrExists) {
				return err
			}
		}
		if err := sleep.For(ctx, foundPoll); err != nil {
			return err
		}
	}
	return nil
}

// mayFound reports true for a server without `join` that has never met another node, and for the first server in `join`.
func (n *Node) mayFound(ctx context.Context, uptime time.Duration) bool {
	seeds := n.cfg.Gossip.Seeds
	switch {
	case n.guard.Check("") != nil:
		return false
	case len(seeds) == 0:
		return len(readKnownAddresses(n.cfg.DataDir)) == 0
	case !n.gossip.IsSelf(ctx, seeds[0]):
		return false
	}
	return len(n.directory.Others()) >= max(len(seeds)-1, 1) || uptime >= foundDelay
}
