package catalog

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// poll periodically sends Hello to the servers until ctx is done. After each round it joins, bootstraps or switches
// catalogs if necessary. Idle agents skip servers whose state, according to gossip, has not changed.
func (c *Catalog) poll(ctx context.Context) error {
	pollAll := true
	for {
		began := time.Now()
		followed := c.follows(c.route())
		servers := c.serversToPoll(pollAll)
		if !pollAll {
			servers = slices.DeleteFunc(servers, c.members.isUnchanged)
		}
		c.members.helloAll(ctx, servers)
		c.members.expireReplies() // expire after polling, so that replies can be refreshed first

		err := c.chooseCatalog(ctx)
		if errors.Is(err, dirguard.ErrReplaced) {
			return err // The node must restart to read the new directory.
		}
		if err != nil && ctx.Err() == nil {
			c.log.LogAttrs(ctx, slog.LevelError, "cannot set up the catalog on this server",
				slog.Any("error", err))
		}

		rt := c.route()
		c.lastRoute.Store(&rt)
		c.voters.wake()
		if c.hasLeader(rt) {
			c.starting.Store(false)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-time.After(c.pollDelay(rt, followed)):
			pollAll = c.outage.ongoing()
		case <-c.pollNow:
			pollAll = true
			if sleep.For(ctx, c.cfg.Poll/2-time.Since(began)) != nil {
				return nil
			}
		}
	}
}

// pollDelay returns the delay before the next polling round. The followed argument is true if this node was following a
// leader before the last round.
func (c *Catalog) pollDelay(rt route, followed bool) time.Duration {
	pause := c.cfg.Poll
	switch {
	case c.follows(rt):
		pause *= 4
	case followed:
		return retryDelay
	}
	if c.cfg.Server || len(rt.servers) == 0 {
		return pause
	}

	spread := delayPerMember * time.Duration(len(c.deps.Farm.Members()))
	return max(pause, spread/2+rand.N(spread+1))
}

// pollServers requests an early poll of all servers, without blocking. Such polls run at most twice per Config.Poll
// interval.
func (c *Catalog) pollServers() {
	chans.Notify(c.pollNow)
}

// serversToPoll returns the IDs of the servers to poll next. A follower polls only the leader, unless the all flag is
// set. Servers in the Raft configuration are polled even if gossip reports them as down, because an agent can forge
// gossip messages.
func (c *Catalog) serversToPoll(all bool) []string {
	rt := c.route()
	if c.follows(rt) && !all {
		return []string{rt.leader}
	}
	ids := append(c.members.liveServers(), nodesOf(rt.servers)...)
	slices.Sort(ids)
	return slices.DeleteFunc(slices.Compact(ids), func(id string) bool { return id == c.cfg.Node })
}

// follows reports whether this node has a direct reply from the leader, which must be another node. Other servers'
// reports about the leader are ignored, because they may be stale.
func (c *Catalog) follows(rt route) bool { return !c.members.repliedAt(rt.leader).IsZero() }

func (c *Catalog) hasLeader(rt route) bool { return rt.leader == c.cfg.Node || c.follows(rt) }

// maintain does periodic housekeeping until ctx is done. It runs separately from poll, which can block on unresponsive
// hosts.
func (c *Catalog) maintain(ctx context.Context) error {
	tick := time.NewTicker(c.cfg.Poll / 2)
	defer tick.Stop()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}

		if r := c.local.current(); r != nil {
			r.setSlowHeartbeats(c.canSlowHeartbeats(r))
			r.saveApplied()
		}

		c.updateOutage()
		c.outage.save(c.cfg.DirGuard)
		c.voters.recordLeader()
		c.voters.copyDeparted(c.route().leader)
		c.voters.wake()
	}
}

// busyThreshold determines when hosts are too busy for slow heartbeats, which is the case once Deps.Latency extends
// timeouts by at least this much. It corresponds to an observed delay of 50 ms.
const busyThreshold = 200 * time.Millisecond

// canSlowHeartbeats reports whether r is the leader, all other voters are responding, and no recent response was slow.
func (c *Catalog) canSlowHeartbeats(r *replica) bool {
	isUnresponsiveVoter := func(s *catalogpb.Server) bool {
		return s.GetVoter() && s.GetNode() != c.cfg.Node && c.members.repliedAt(s.GetNode()).IsZero()
	}
	return r.isLeader() && c.deps.Latency.Extend(0) < busyThreshold &&
		!slices.ContainsFunc(r.wireServers(), isUnresponsiveVoter)
}
