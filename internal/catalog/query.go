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

// query executes a read. By default, the read runs on the leader and reflects every committed write. If stale is true,
// it may run on any replica and miss recent writes. query returns ErrNoQuorum if no server responds in time, and
// oci.ErrDenied if an agent queries settings.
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
		result, err = c.queryAsLeader(ctx, r, q, nil)
		return err
	}

	remote := func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
		ctx, cancel := c.deps.Latency.WithTimeout(ctx, c.cfg.CallTimeout)
		defer cancel()

		call := client.Query
		if isSettingsQuery(q) {
			call = client.QuerySettings
		}

		reply, err := call(ctx, &catalogpb.QueryRequest{
			Catalog:      catalog,
			Stale:        stale,
			Query:        q,
			Confirmation: c.confirmation(catalog),
		})
		if err != nil {
			return nil, fmt.Errorf("%w: %w", errNotLeader, err) // reads are safe to retry
		}

		result = reply.GetResult()
		return reply.GetRedirect(), nil
	}

	var err error
	switch {
	case stale:
		err = c.atAnyServer(ctx, remote)
	case q.GetKind() == catalogpb.Query_KIND_PLAN: // every tag request waits for the plan
		result, err = c.atLeaderOrMajority(ctx, q, func(ctx context.Context) (*catalogpb.QueryResult, error) {
			err := c.atLeader(ctx, local, remote)
			return result, err
		})
	default:
		err = c.atLeader(ctx, local, remote)
	}
	if mayUseOwn && err != nil {
		return own.machine.View().Query(q)
	}

	c.metrics.observe(kindRead, began, err)
	return result, err
}

// confirmation returns what this node would reply to Confirm, or nil if it has no replica of the given catalog.
func (c *Catalog) confirmation(catalog string) *catalogpb.Confirmation {
	r := c.local.current()
	if r == nil || r.catalog != catalog {
		return nil
	}
	return &catalogpb.Confirmation{Raft: r.name, Term: r.raft.CurrentTerm()}
}

// isSettingsQuery reports whether q reads settings. Only servers may do that, because settings include password hashes.
func isSettingsQuery(q *catalogpb.Query) bool {
	switch q.GetKind() {
	case catalogpb.Query_KIND_SETTING, catalogpb.Query_KIND_SETTINGS, catalogpb.Query_KIND_EVENTS:
		return true
	}
	return false
}

// isBehind reports whether r is missing changes that another server has applied. Reading from r could then miss a
// critical change, such as enabling access control.
func (c *Catalog) isBehind(r *replica) bool {
	has := r.raft.LastIndex() // with a leader, entries already in r's log will be applied soon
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

// IsUnsetDuringOutage reports whether the given setting appears to be unset while there is no quorum to confirm it. It
// checks both the local replica and its unapplied log entries. It returns false if there is no outage, or if the local
// data may be incomplete, for example because another server has applied more entries.
func (c *Catalog) IsUnsetDuringOutage(key string) bool {
	r := c.local.current()
	if r == nil || c.lost.Load() || !c.outage.ongoing() || c.route().leader != "" || c.isBehind(r) {
		return false
	}

	view := r.machine.View()
	for i := view.Index() + 1; i <= r.raft.LastIndex(); i++ { // unapplied entries may already be committed
		var entry raft.Log
		if r.store.GetLog(i, &entry) != nil || bytes.Contains(entry.Data, []byte(key)) {
			return false
		}
	}

	return view.Index() > 0 && len(view.Setting(key)) == 0
}

// atAnyServer sends a request to the other servers in turn, until a call returns something other than errNotLeader. It
// tries the leader first and then the most up-to-date servers. It returns ErrNoQuorum if ctx is done or no server
// responds.
func (c *Catalog) atAnyServer(ctx context.Context, remote remoteCall) error {
	c.awaitVoters(ctx)

	last := errors.New("no server can be reached")
	for _, node := range c.serversByProgress(c.route()) {
		isKnownUnresponsive := c.outage.ongoing() && c.members.repliedAt(node).IsZero()
		if node == c.cfg.Node || isKnownUnresponsive {
			continue
		}

		call, cancel := c.deps.Latency.CancelWhen(ctx, func(ran time.Duration) bool {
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

// awaitVoters blocks until this node knows the voters. There may be a short delay after gossip first discovers the
// servers. If the voters are still unknown after Config.QuorumTimeout, it records an outage and gives up. It returns
// early if ctx is done, no server is alive, or an outage is in progress.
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

// queryAsLeader executes q on r as a linearizable read. It returns errNotLeader if r is not the leader. If the farm has
// two catalogs, queries for unused blobs (KIND_HOLDS_ALL) fail with ErrTwoCatalogs, because the other catalog may
// reference those blobs. For caller, see replica.readIndex.
func (c *Catalog) queryAsLeader(
	ctx context.Context, r *replica, q *catalogpb.Query, caller *catalogpb.Confirmation,
) (*catalogpb.QueryResult, error) {
	if q.GetKind() == catalogpb.Query_KIND_HOLDS_ALL && c.hasConflictingCatalog() {
		return nil, ErrTwoCatalogs
	}

	view, err := r.read(ctx, caller)
	if err != nil {
		return nil, err
	}

	result, err := view.Query(q)
	c.observeRead(q, result)
	return result, err
}

// read returns a view that includes every write committed before the call. It returns errNotLeader unless a majority
// confirms r's leadership within Config.CallTimeout. For caller, see readIndex.
func (r *replica) read(ctx context.Context, caller *catalogpb.Confirmation) (state.View, error) {
	index, err := r.readIndex(ctx, caller)
	if err != nil {
		return state.View{}, err
	}
	if err := r.awaitIndex(ctx, index); err != nil {
		return state.View{}, err
	}
	return r.machine.View(), nil
}

// Query serves a catalog query. Any node may call it, so it rejects queries for settings.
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

// query executes a query on the local replica if this node is the leader, or the request is for a stale read or a read
// from a majority. Otherwise it replies with a redirect.
func (s *server) query(ctx context.Context, p *catalogpb.QueryRequest) *catalogpb.QueryReply {
	r := s.catalog.local.current()
	var result *catalogpb.QueryResult
	err := errNotLeader
	switch {
	case s.catalog.lost.Load():
		err = ErrLost
	case r == nil || r.catalog != p.GetCatalog() || r.isEmpty():
	case len(p.GetVoters()) > 0:
		result, err = r.queryAsVoter(p.GetQuery(), p.GetVoters())
	case p.GetStale():
		result, err = r.machine.View().Query(p.GetQuery())
	case r.isLeader():
		result, err = s.catalog.queryAsLeader(ctx, r, p.GetQuery(), p.GetConfirmation())
	}
	if err != nil {
		return &catalogpb.QueryReply{Redirect: s.catalog.redirectOf(err)}
	}

	return &catalogpb.QueryReply{Result: result}
}

// Index returns the leader's applied log index. A View at that index includes every write acknowledged before the call.
// Index returns ErrNoQuorum if no leader responds.
func (c *Catalog) Index(ctx context.Context) (uint64, error) {
	result, err := c.query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_HOLDS}, false)
	return result.GetIndex(), err
}
