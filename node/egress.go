package node

import (
	"context"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	// egressFailures is how many checks in a row must fail before the node announces that it has no egress. Its part of the
	// ring then moves to other nodes.
	egressFailures = 3
	// egressRetry is the time until the next check after one has failed, egressAbsent that of a node without egress, and
	// egressPresent that of a node with egress.
	egressRetry, egressAbsent, egressPresent = 10 * time.Second, time.Minute, 10 * time.Minute
	// egressTimeout bounds one check.
	egressTimeout = 5 * time.Second
)

// An egressCheck finds out whether this node can reach the upstreams, for EgressAuto.
type egressCheck struct {
	gossip *gossip.Gossip
	reach  func(ctx context.Context) bool // reports whether an upstream answers
	log    *slog.Logger
}

// run checks regularly whether an upstream answers, until ctx ends. It announces a success to the farm at once, and a loss
// of egress after egressFailures failures in a row. It fails when the announcement does not fit into gossip's metadata. If
// no node has egress, which happens when the upstream is down, the ring uses all nodes.
func (c egressCheck) run(ctx context.Context) error {
	failed := 0
	for {
		wait := egressRetry
		if c.reached(ctx) {
			failed, wait = 0, egressPresent
			if err := c.announce(true); err != nil {
				return err
			}
		} else if failed++; failed >= egressFailures {
			wait = egressAbsent
			if err := c.announce(false); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
		}
	}
}

// reached reports whether an upstream answers within egressTimeout.
func (c egressCheck) reached(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, egressTimeout)
	defer cancel()
	return c.reach(ctx)
}

// announce tells the farm whether this node can reach the upstreams.
func (c egressCheck) announce(has bool) error {
	if c.gossip.Self().Egress != has {
		c.log.Info("egress changed", slog.Bool("egress", has))
	}
	return c.gossip.UpdateSelf(func(m *member.Member) { m.Egress = has })
}
