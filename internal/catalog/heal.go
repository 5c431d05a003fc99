package catalog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A failure records why a server's replica cannot start. Until the replica recovers, the server forwards queries to
// other servers, as an agent does.
type failure struct {
	err error
	// These fields describe what Restore could recover from a damaged replica.
	written bool
	last    position
	skipped uint64
}

func (f *failure) isDamage() bool { return f != nil && errors.Is(f.err, errDamaged) }

// supervise keeps this server's replica running until ctx is done. It restarts the replica after a failure, and retries
// if the replica does not start. It replaces a damaged replica as soon as it is safe to do so (ADR 8).
func (c *Catalog) supervise(ctx context.Context) error {
	retryBackoff := backoff.NewExponentialBackOff()
	var nextStart time.Time
	for {
		var broken <-chan error
		r := c.local.current()
		if r != nil {
			broken = r.store.broken
			retryBackoff.Reset()
		}

		var err error
		select {
		case <-ctx.Done():
			return nil
		case cause := <-broken:
			err = c.local.change(ctx, func() error { return c.local.restart(ctx, r, cause) })
		case <-time.After(c.cfg.Poll):
			if c.local.failure() != nil && time.Now().After(nextStart) {
				c.retryStart(ctx)
				nextStart = time.Now().Add(retryBackoff.NextBackOff())
			}
			err = c.replaceFailed(ctx)
		}

		if err != nil && ctx.Err() == nil {
			c.log.LogAttrs(ctx, slog.LevelError, "cannot repair the catalog replica", slog.Any("error", err))
			_ = sleep.For(ctx, retryBackoff.NextBackOff())
		}
	}
}

func (c *Catalog) retryStart(ctx context.Context) {
	_ = c.local.change(ctx, func() error { // fails only on shutdown or if the data directory was replaced
		c.local.resume(ctx)
		return nil
	})
}

// replaceFailed replaces a failed replica with an empty one, which then catches up from the leader. It acts only if the
// replica is damaged or an operator has replaced the catalog. To avoid losing acknowledged writes, it first checks that
// a quorum of other voters is up to date.
func (c *Catalog) replaceFailed(ctx context.Context) error {
	id := c.local.identity()
	failed := c.local.failure()
	if failed == nil {
		return nil
	}

	isReplaced := c.isReplaced()
	if !failed.isDamage() && !isReplaced {
		return nil
	}

	next := identity{Raft: newName(), Catalog: id.Catalog, Written: id.Written || failed.written}
	if isReplaced || id.Catalog == "" || !next.Written {
		next.Catalog = bestCatalog(c.visibleCatalogs())
	}
	if !c.quorumCaughtUp(ctx, next) {
		return nil
	}

	return c.local.change(ctx, func() error {
		if c.local.failure() != failed { // superseded by a concurrent restore
			return nil
		}

		if err := c.local.quarantineReplica(ctx); err != nil {
			return err
		}

		// Save the new Raft name before join creates an empty log. If the replica restarted with its old name and an
		// empty log, it could vote twice in one term.
		if err := c.local.setIdentity(next); err != nil {
			return err
		}
		return c.local.join(ctx, next)
	})
}

// quorumCaughtUp reports whether a quorum of voters, excluding this server, is healthy and has applied the leader's
// entire log for id.Catalog. It retries briefly, because followers apply an entry only after the leader's next message.
func (c *Catalog) quorumCaughtUp(ctx context.Context, id identity) bool {
	leader := c.helloLeader(ctx, id.Catalog)
	lacksContent := id.Written && !leader.GetWritten()
	if leader == nil || lacksContent {
		return false
	}

	for began := time.Now(); time.Since(began) < c.cfg.Heartbeat; {
		replies := c.probe(ctx, leader.GetServers())
		delete(replies, c.cfg.Node)
		if quorumHasApplied(leader, replies) {
			return true
		}

		if sleep.For(ctx, c.cfg.Poll/2) != nil {
			break
		}
	}

	return false
}

// helloLeader sends Hello to the leader of the given catalog and returns the reply. It returns nil if no leader
// responds.
func (c *Catalog) helloLeader(ctx context.Context, catalog string) *catalogpb.HelloReply {
	for node, cached := range c.members.recentReplies() {
		if cached.GetLeader() != node {
			continue
		}
		if reply := c.members.helloOne(ctx, node); reply.GetLeader() == node && reply.GetCatalog() == catalog {
			return reply
		}
	}
	return nil
}

// quorumHasApplied reports whether a quorum of healthy voters has applied the leader's entire log. The replies are
// keyed by node ID.
func quorumHasApplied(leader *catalogpb.HelloReply, replies map[string]*catalogpb.HelloReply) bool {
	voters, complete := 0, 0
	for _, s := range leader.GetServers() {
		if !s.GetVoter() {
			continue
		}

		reply := replies[s.GetNode()]
		hasApplied := reply.GetTerm() == leader.GetTerm() && reply.GetApplied() >= leader.GetLast()
		voters++
		complete += b2i(isReplicaHealthy(reply, s) && hasApplied)
	}

	return complete >= quorumOf(voters)
}

// failureProblem returns the Status.Problem message for the Failed state. The message includes the server name, the
// error and the recommended action.
func (c *Catalog) failureProblem(f *failure, hasLeader bool) string {
	next := "Start any missing servers. If none can be recovered, run `p2pctl catalog restore`"
	switch {
	case !f.isDamage():
		next = "Fix this error; the server retries every minute"
	case hasLeader:
		next = "The server will receive a new replica when the other voters have caught up"
	}
	return fmt.Sprintf("%s on server %s: %v. %s", Failed.description(), c.members.nameOf(c.cfg.Node), f.err, next)
}
