package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// query executes a read. By default the leader executes it, so that the result includes every committed write. With
// stale, this node's replica or any server does, and recent writes may be missing. It returns ErrNoQuorum if no server
// responds in time, and oci.ErrDenied if an agent queries settings.
func (c *Catalog) query(ctx context.Context, q *catalogpb.Query, stale bool) (*catalogpb.QueryResult, error) {
	if isSettingsQuery(q) && !c.cfg.Server {
		return nil, errAgent
	}
	if err := c.checkLost(); err != nil {
		return nil, err
	}
	q.NoClient = auth.CallerOf(ctx).Arrived.IsZero()
	own := c.local.current()
	mayUseOwn := stale && own != nil && !own.isEmpty()
	if mayUseOwn && !c.isBehind(own) {
		return own.machine.View().Query(q)
	}
	began := time.Now()
	var result *catalogpb.QueryResult
	local := func(ctx context.Context, r *replica) (err error) {
		result, err = c.queryAsLeader(ctx, r, q)
		return err
	}
	remote := func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
		ctx, cancel := c.parts.Latency.WithTimeout(ctx, c.cfg.CallTimeout)
		defer cancel()
		call := client.Query
		if isSettingsQuery(q) {
			call = client.QuerySettings
		}
		reply, err := call(ctx, &catalogpb.QueryRequest{Catalog: catalog, Stale: stale, Query: q})
		if err != nil {
			return nil, fmt.Errorf("%w: %w", errNotLeader, err) // reads are safe to retry
		}
		result = reply.GetResult()
		return reply.GetRedirect(), nil
	}
	var err error
	if stale {
		err = c.atAnyServer(ctx, remote)
	} else {
		err = c.atLeader(ctx, local, remote)
	}
	if mayUseOwn && err != nil {
		return own.machine.View().Query(q)
	}
	c.metrics.observe(kindRead, began, err)
	return result, err
}

// isSettingsQuery reports whether q reads settings. Only servers may do that, because settings include password hashes.
func isSettingsQuery(q *catalogpb.Query) bool {
	return q.GetKind() == catalogpb.Query_KIND_SETTING || q.GetKind() == catalogpb.Query_KIND_SETTINGS
}

// isBehind reports whether r has missed changes that another server has applied, such as the farm's first users.
func (c *Catalog) isBehind(r *replica) bool {
	has := r.raft.LastIndex() // if there is a leader, r will apply these entries shortly
	if leader, _ := r.leader(); leader == "" {
		has = r.progress()
	}
	for _, reply := range c.members.recentReplies() {
		if reply.GetCatalog() == r.catalog && reply.GetApplied() > has {
			return true
		}
	}
	return false
}

// IsUnsetDuringOutage reports whether the catalog has no quorum, and neither this node's replica nor its log has the
// setting with the given key. It returns false if a reachable node knows a leader or has applied more of the log, or if
// the log cannot be read.
func (c *Catalog) IsUnsetDuringOutage(key string) bool {
	r := c.local.current()
	if r == nil || c.lost.Load() || !c.outage.ongoing() || c.route().leader != "" || c.isBehind(r) {
		return false
	}
	view := r.machine.View()
	for i := view.Index() + 1; i <= r.raft.LastIndex(); i++ { // these entries may have been committed
		var entry raft.Log
		if r.store.GetLog(i, &entry) != nil || bytes.Contains(entry.Data, []byte(key)) {
			return false
		}
	}
	return view.Index() > 0 && len(view.Setting(key)) == 0
}

// atAnyServer calls remote on the other servers, one at a time, until one returns a result other than errNotLeader. It
// needs no leader, but tries the leader first, and then the servers that have applied most of the log. It returns
// ErrNoQuorum if ctx is done or no server responds.
func (c *Catalog) atAnyServer(ctx context.Context, remote remoteCall) error {
	c.awaitVoters(ctx)
	last := errors.New("no server can be reached")
	for _, node := range c.serversByProgress(c.route()) {
		isKnownUnresponsive := c.outage.ongoing() && c.members.repliedAt(node).IsZero()
		if node == c.cfg.Node || isKnownUnresponsive {
			continue
		}
		call, cancel := c.parts.Latency.CancelWhen(ctx, func(ran time.Duration) bool {
			return c.hasTimedOut(ran, c.members.repliedAt(node))
		})
		_, last = c.callServer(call, node, remote)
		cancel()
		if !errors.Is(last, errNotLeader) {
			return last
		}
	}
	return noQuorum(ctx, last)
}

// awaitVoters blocks while this node has discovered servers but no voters, as happens at startup, or until ctx is done.
// After Config.QuorumTimeout it records an outage. During an outage it returns immediately.
func (c *Catalog) awaitVoters(ctx context.Context) {
	for began := time.Now(); len(c.route().servers) == 0 && !c.outage.ongoing() && len(c.members.liveServers()) > 0; {
		if c.hasTimedOut(time.Since(began), time.Time{}) {
			c.outage.begin()
		}
		if sleep.For(ctx, retryDelay) != nil {
			return
		}
	}
}

// queryAsLeader executes q on r as a linearizable read, or returns errNotLeader. While the farm has a second catalog,
// it rejects KIND_HOLDS_ALL with ErrTwoCatalogs, because that catalog may need the digests.
func (c *Catalog) queryAsLeader(ctx context.Context, r *replica, q *catalogpb.Query) (*catalogpb.QueryResult, error) {
	if q.GetKind() == catalogpb.Query_KIND_HOLDS_ALL && c.hasConflictingCatalog() {
		return nil, ErrTwoCatalogs
	}
	view, err := r.read(ctx)
	if err != nil {
		return nil, err
	}
	result, err := view.Query(q)
	c.observeRead(q, result)
	return result, err
}

// read returns the leader's state, including everything that was committed before the call. It returns errNotLeader if
// r is not the leader, or if no majority confirms that within Config.CallTimeout.
func (r *replica) read(ctx context.Context) (state.View, error) {
	index, err := r.readIndex(ctx)
	if err != nil {
		return state.View{}, err
	}
	if err := r.awaitIndex(ctx, index); err != nil {
		return state.View{}, err
	}
	return r.machine.View(), nil
}

// Query serves a query from any node, except a query for settings.
func (s *server) Query(ctx context.Context, p *catalogpb.QueryRequest) (*catalogpb.QueryReply, error) {
	if isSettingsQuery(p.GetQuery()) {
		return nil, status.Error(codes.PermissionDenied, "settings can only be read with QuerySettings")
	}
	return s.query(ctx, p), nil
}

// QuerySettings is like Query but also allows settings queries. Only servers may call it.
func (s *server) QuerySettings(ctx context.Context, p *catalogpb.QueryRequest) (*catalogpb.QueryReply, error) {
	return s.query(ctx, p), nil
}

// query executes a query on this node's replica if that is the leader or the query allows stale reads. Otherwise it
// replies with a redirect.
func (s *server) query(ctx context.Context, p *catalogpb.QueryRequest) *catalogpb.QueryReply {
	r := s.catalog.local.current()
	var result *catalogpb.QueryResult
	err := errNotLeader
	switch {
	case s.catalog.lost.Load():
		err = ErrLost
	case r == nil || r.catalog != p.GetCatalog() || r.isEmpty():
	case p.GetStale():
		result, err = r.machine.View().Query(p.GetQuery())
	case r.isLeader():
		result, err = s.catalog.queryAsLeader(ctx, r, p.GetQuery())
	}
	if err != nil {
		return &catalogpb.QueryReply{Redirect: s.catalog.redirectOf(err)}
	}
	return &catalogpb.QueryReply{Result: result}
}

// Index returns the index of the leader's content. A View with that index has every write that was acknowledged before
// the call. It returns ErrNoQuorum if no leader responds.
func (c *Catalog) Index(ctx context.Context) (uint64, error) {
	result, err := c.query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_HOLDS}, false)
	return result.GetIndex(), err
}
