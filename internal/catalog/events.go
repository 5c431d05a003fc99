package catalog

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// eventInterval is how often a server checks for events that it must write, and pruneInterval is how often the
	// leader deletes expired events.
	eventInterval, pruneInterval = time.Second, time.Minute
	// parallelEventWrites is the number of events that are copied or deleted at once, so that raft can batch them.
	parallelEventWrites = 64
)

// WithEvent returns an action for Apply or Transact that applies do and stores e in one atomic command. If do is
// rejected, e is not stored.
func WithEvent(do Action, e audit.Event) Action { return state.WithEvent(do, e) }

// PutEvent returns an action that only stores e, or replaces its earlier version. It does not mark the catalog as
// written. Use Catalog.Record instead if the caller must work without a quorum.
func PutEvent(e audit.Event) SetSetting { return state.PutEvent(e) }

// Events returns the events that f selects, newest first. Without a quorum, it reads this server's replica and sets
// isStale, because recent events may be missing. It returns oci.ErrDenied on an agent.
func (c *Catalog) Events(ctx context.Context, f audit.Filter) (events []audit.Event, isStale bool, _ error) {
	if !c.cfg.Server {
		return nil, false, errAgent
	}

	index, err := c.Index(ctx)
	if r := c.local.current(); err == nil && (r == nil || !r.hasApplied(index)) {
		// A follower learns of the latest commit only with the next heartbeat, so the leader can answer sooner.
		if events, ok := c.askLeaderForEvents(ctx, f); ok {
			return events, false, nil
		}
		_, err = c.awaitCatchUp(ctx)
	}
	return c.Local().Events(f), err != nil, nil
}

func (c *Catalog) askLeaderForEvents(ctx context.Context, f audit.Filter) (_ []audit.Event, ok bool) {
	if !c.members.recentReplies()[c.route().leader].GetEvents() {
		return nil, false
	}

	ctx, cancel := c.deps.Latency.WithTimeout(ctx, c.cfg.CallTimeout)
	defer cancel()
	events, err := c.LeaderEvents(ctx, f)
	return events, err == nil
}

// tendEvents deletes expired events, and copies events to the servers that predate them, until ctx is done.
func (c *Catalog) tendEvents(ctx context.Context) error {
	pruned := time.Now()
	for sleep.For(ctx, eventInterval) == nil {
		r := c.local.current()
		if r == nil {
			continue
		}

		if c.mustCopyEvents(r) {
			c.writeEvents(ctx, r.machine.View().AttachedEvents(), func(key string) []byte {
				return r.machine.View().Setting(key) // the event may have been completed or deleted meanwhile
			})
		}
		if r.isLeader() && time.Since(pruned) >= pruneInterval {
			pruned = time.Now()
			c.writeEvents(ctx, r.machine.View().ExpiredEvents(c.cfg.now()), func(string) []byte { return nil })
		}
	}
	return nil
}

// mustCopyEvents reports whether a server ignores attached events, so that this server must write them again as
// separate commands. That is the leader's task, unless the leader is such a server.
func (c *Catalog) mustCopyEvents(r *replica) bool {
	leader, _ := r.leader()
	for node, reply := range c.members.recentReplies() {
		ignoresEvents := reply.GetCatalog() == r.catalog && !reply.GetEvents()
		if ignoresEvents && (r.isLeader() || node == leader) {
			return true
		}
	}
	return false
}

// writeEvents sets each of the events to the result of value. It stops at the first error, because tendEvents retries.
func (c *Catalog) writeEvents(ctx context.Context, events iter.Seq[Setting], value func(key string) []byte) {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelEventWrites)
	for s := range events {
		if ctx.Err() != nil {
			break
		}
		group.Go(func() error {
			_, err := c.Apply(ctx, "", SetSetting{Key: s.Key, Value: value(s.Key)})
			return err
		})
	}

	if err := group.Wait(); err != nil {
		c.log.LogAttrs(ctx, slog.LevelDebug, "cannot update the stored events", slog.Any("error", err))
	}
}
