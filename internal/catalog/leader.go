package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// retryDelay is the delay between attempts to find a leader.
const retryDelay = 50 * time.Millisecond

// Apply sends an action to the leader and waits until it is applied. Only servers may call it, after checking the
// client's permissions. creds identifies the client to the Observer; it is empty for anonymous clients and for the
// node's own writes.
//
// If the catalog rejects the action, Result.Err holds the reason. Apply returns ErrNoQuorum if no leader responds in
// time. If the error also matches ErrUncertain, the action may have been applied or may be applied later.
func (c *Catalog) Apply(ctx context.Context, creds auth.Credential, action Action) (Result, error) {
	if !c.cfg.Server {
		return Result{}, errAgent
	}
	command := state.Command{Do: action}
	if err := command.Check(); err != nil {
		return Result{}, err
	}

	do, event := state.Split(action)
	user := c.userOf(ctx, creds, do)
	began := time.Now()

	var result Result
	lacksEvent := false // the leader predates events
	err := c.atLeader(ctx, func(ctx context.Context, r *replica) error {
		var err error
		if result, err = c.applyObserved(ctx, r, command); err == nil {
			c.observeWrite(ctx, c.cfg.Node, user, action, result)
		}
		return err
	}, func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
		entry := command.Entry()
		reply, err := client.Apply(ctx,
			&catalogpb.ApplyRequest{Catalog: catalog, Command: entry.Data, Event: entry.Extensions, User: user})
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrUncertain, err)
		}

		if reply.GetRedirect() == nil {
			result, err = state.UnmarshalResult(reply.GetResult())
			lacksEvent = event != nil && !reply.GetEvents()
		}
		return reply.GetRedirect(), err
	})

	c.metrics.observe(kindWrite, began, err)
	if lacksEvent && err == nil && result.Err == nil {
		c.record(ctx, *event)
	}
	return result, err
}

// A localCall executes a request on the local replica when this node is the leader.
type localCall func(ctx context.Context, r *replica) error

// A remoteCall sends a request for the given catalog to another node. It returns a redirect if that node cannot execute
// the request.
type remoteCall func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error)

// atLeader executes a request on the leader, using the local function if this node is the leader and the remote
// function otherwise. It returns the request's error, or ErrNoQuorum if it cannot find a leader in time.
//
// If a majority of the voters is unreachable, atLeader gives up after Config.QuorumTimeout, and later calls fail fast
// until the outage ends. With a reachable majority, it waits an additional Config.Election for a new leader.
func (c *Catalog) atLeader(ctx context.Context, local localCall, remote remoteCall) error {
	if c.outage.ongoing() && c.updateOutage() {
		c.pollServers()
		return fmt.Errorf("%w: a majority of the voters is unreachable", ErrNoQuorum)
	}

	ctx, cancel := c.deps.Latency.CancelWhen(ctx, func(ran time.Duration) bool {
		if c.hasTimedOut(ran, c.members.majorityRepliedAt(c.route(), c.local.current() != nil)) {
			c.outage.begin()
			return true
		}
		return ran >= c.cfg.QuorumTimeout+c.cfg.Election
	})
	defer cancel()

	return c.findLeader(ctx, local, remote)
}

// hasTimedOut reports whether a request has waited Config.QuorumTimeout without hearing from a majority of the voters.
// ran is the request's duration so far, and replied is when a majority last replied. If the request is slow,
// hasTimedOut also triggers a poll of the voters.
func (c *Catalog) hasTimedOut(ran time.Duration, replied time.Time) bool {
	if ran >= c.cfg.Poll/4 { // avoid extra polls for fast requests
		c.pollServers()
	}
	return min(ran, time.Since(replied)) >= c.deps.Latency.Extend(c.cfg.QuorumTimeout)
}

// updateOutage clears the current outage if a majority of the voters is responding again or a new leader has been
// elected. It reports whether the outage is still ongoing.
func (c *Catalog) updateOutage() bool {
	rt := c.route()
	c.outage.update(rt, c.members.majorityRepliedAt(rt, c.local.current() != nil))
	return c.outage.ongoing()
}

// LeaderSeen returns the last time this node observed a catalog leader. The time is saved once a minute, so after a
// restart the result may be up to a minute too early.
func (c *Catalog) LeaderSeen() time.Time { return c.outage.leaderSeen() }

// findLeader implements the retry loop of atLeader. If a call fails with errNotLeader, it follows the redirect or tries
// another server. Any other result is returned to the caller. It returns ErrNoQuorum if ctx is done first.
func (c *Catalog) findLeader(ctx context.Context, local localCall, remote remoteCall) error {
	var last error
	var hint string             // the leader according to the last redirect
	failed := map[string]bool{} // nodes that have failed in this round
	for {
		if err := c.checkLost(); err != nil {
			return err
		}

		if r := c.local.current(); r != nil && r.isLeader() {
			if err := local(ctx, r); !errors.Is(err, errNotLeader) {
				return err
			}
		}

		node := c.nextToCall(hint, failed)
		hint = ""
		if node == "" {
			clear(failed)
		} else {
			call, cancel := c.UntilReplaced(ctx, node)
			redirect, err := c.callServer(call, node, remote)
			cancel()

			if err == nil && c.route().leader != node {
				c.members.helloOne(ctx, node) // refresh the cached leader, as the old leader may be down
			}
			if !errors.Is(err, errNotLeader) {
				return err
			}

			failed[node] = true
			last = err
			hint = redirect.GetLeader()
			if hint != "" && !failed[hint] {
				continue
			}
		}

		if sleep.For(ctx, retryDelay) != nil {
			return noQuorum(ctx, last)
		}
	}
}

// UntilReplaced returns a context that is canceled when a new leader replaces the given node. Use it to abandon calls
// to a failed leader without waiting for a timeout.
func (c *Catalog) UntilReplaced(ctx context.Context, node string) (context.Context, context.CancelFunc) {
	term := c.route().term
	return c.deps.Latency.CancelWhen(ctx, func(time.Duration) bool {
		rt := c.route()
		return rt.term > term && rt.leader != "" && rt.leader != node
	})
}

// noQuorum wraps the given error in ErrNoQuorum. If that error is nil, it wraps context.Cause(ctx) instead.
func noQuorum(ctx context.Context, last error) error {
	return fmt.Errorf("%w: %w", ErrNoQuorum, cmp.Or(last, context.Cause(ctx)))
}

// nextToCall returns the next node to try in the search for the leader, or "" if none is left. It tries hint, then the
// last known leader. If this node has no replica, it also tries the remaining servers. It skips nodes that have already
// failed.
func (c *Catalog) nextToCall(hint string, failed map[string]bool) string {
	rt := c.route()
	r := c.local.current()
	for _, node := range slices.Concat([]string{hint, rt.leader}, c.serversByProgress(rt)) {
		mayLead := r == nil || node == hint || node == rt.leader
		if mayLead && node != "" && node != c.cfg.Node && !failed[node] {
			return node
		}
	}
	return ""
}

// callServer sends a request to the given node and converts any redirect to an error. It returns errNotLeader if the
// node did not execute the request; the redirect may then identify the leader. It returns ErrUncertain if the node may
// have applied the write, and ErrTwoCatalogs if the farm has two catalogs.
func (c *Catalog) callServer(ctx context.Context, node string, remote remoteCall) (*catalogpb.Redirect, error) {
	client, err := c.members.client(node)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errNotLeader, err)
	}

	redirect, err := remote(ctx, client, c.local.identity().Catalog)
	name := c.members.nameOf(node)
	switch {
	case err != nil:
		return nil, fmt.Errorf("call %s: %w", name, err)
	case redirect == nil:
		return nil, nil
	case redirect.GetAppended():
		return nil, fmt.Errorf("call %s: %w: %s", name, ErrUncertain, redirect.GetRefusal())
	case redirect.GetTwoCatalogs():
		return nil, fmt.Errorf("call %s: %w", name, ErrTwoCatalogs)
	case redirect.GetLeader() == "" && redirect.GetRefusal() != "":
		return redirect, fmt.Errorf("%w: %s: %s", errNotLeader, name, redirect.GetRefusal())
	}

	return redirect, fmt.Errorf("%w: %s", errNotLeader, name)
}

// redirectOf builds the Redirect reply for a request that failed on this node with err. The reply includes the leader's
// ID if another node is the leader.
func (c *Catalog) redirectOf(err error) *catalogpb.Redirect {
	d := &catalogpb.Redirect{
		Leader:      c.route().leader,
		Refusal:     err.Error(),
		Appended:    errors.Is(err, ErrUncertain),
		TwoCatalogs: errors.Is(err, ErrTwoCatalogs),
	}

	if d.GetLeader() == c.cfg.Node {
		d.Leader = ""
	}
	return d
}

// leading returns this node's replica if it is the leader of the given catalog. Otherwise it returns ErrLost or
// errNotLeader.
func (c *Catalog) leading(catalog string) (*replica, error) {
	if err := c.checkLost(); err != nil {
		return nil, err
	}
	r := c.local.current()
	if r == nil || r.catalog != catalog || !r.isLeader() {
		return nil, errNotLeader
	}
	return r, nil
}

// Apply applies a command from another server if this server is the leader. Otherwise it replies with a redirect.
func (s *server) Apply(ctx context.Context, p *catalogpb.ApplyRequest) (*catalogpb.ApplyReply, error) {
	c := s.catalog
	r, err := c.leading(p.GetCatalog())
	if err == nil {
		err = r.commitOwnTerm(ctx, r.raft.CurrentTerm()) // Observer.Check must see all earlier writes
	}
	if err != nil {
		return &catalogpb.ApplyReply{Redirect: c.redirectOf(err)}, nil
	}

	command, err := state.ReadEntry(p.GetCommand(), p.GetEvent())
	if err != nil {
		return &catalogpb.ApplyReply{Result: Result{Err: err}.Marshal()}, nil
	}

	ctx = context.WithoutCancel(ctx) // record the write in the history even if the caller cancels
	result, err := c.applyObserved(ctx, r, command)
	if err != nil {
		return &catalogpb.ApplyReply{Redirect: c.redirectOf(err)}, nil
	}

	caller, _ := peerid.From(ctx)
	c.observeWrite(ctx, caller, p.GetUser(), command.Do, result)
	return &catalogpb.ApplyReply{Result: result.Marshal(), Events: true}, nil
}
