package catalog

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// This file reads the plan while the voters have no working leader, so that pulls need not wait for an election.
//
// Every committed entry is in the log of a majority of the voters. If a majority has each applied its whole log, the
// newest of their states therefore includes every write that was committed before the read began. Such a read is as
// current as a read from the leader. After a recent write, the voters may not know that it was committed, and only a
// leader can decide.

const (
	// majorityDelay is how long a read waits for the leader before each query of the voters.
	majorityDelay = 250 * time.Millisecond
	// maxUnapplied limits how many log entries a voter inspects for a majority read.
	maxUnapplied = 16
)

// atLeaderOrMajority calls fromLeader, and returns its result. If fromLeader is slow, and a majority of the voters
// answers q first, it returns their result instead.
func (c *Catalog) atLeaderOrMajority(
	ctx context.Context, q *catalogpb.Query, fromLeader func(context.Context) (*catalogpb.QueryResult, error),
) (*catalogpb.QueryResult, error) {
	ctx, cancel := context.WithCancel(ctx)
	var fromMajority *catalogpb.QueryResult
	var reading sync.WaitGroup
	reading.Go(func() {
		for fromMajority == nil && sleep.For(ctx, c.deps.Latency.Extend(majorityDelay)) == nil {
			fromMajority = c.queryMajority(ctx, q)
		}
		cancel()
	})

	result, err := fromLeader(ctx)
	cancel()
	reading.Wait()
	if err != nil && fromMajority != nil {
		return fromMajority, nil
	}
	return result, err
}

// queryMajority returns the newest result from a majority of the voters, or nil if too few of them have one.
func (c *Catalog) queryMajority(ctx context.Context, q *catalogpb.Query) (newest *catalogpb.QueryResult) {
	rt := c.route()
	voters := slices.DeleteFunc(slices.Clone(rt.servers), func(s *catalogpb.Server) bool { return !s.GetVoter() })
	request := &catalogpb.QueryRequest{Catalog: rt.catalog, Query: q, Voters: voterNames(voters)}

	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := c.deps.Latency.WithTimeout(ctx, 2*majorityDelay)
	defer cancel()

	results := make(chan *catalogpb.QueryResult, len(voters))
	nodes := nodesOf(voters)
	for _, node := range nodes {
		calls.Go(func() { results <- c.queryVoter(ctx, node, request) })
	}

	responses := 0
	for range nodes {
		result := <-results
		if result == nil {
			continue
		}

		if newest == nil || result.GetIndex() > newest.GetIndex() {
			newest = result
		}
		if responses++; responses > len(voters)/2 {
			return newest
		}
	}
	return nil
}

// queryVoter returns one voter's part of a majority read, or nil.
func (c *Catalog) queryVoter(ctx context.Context, node string, p *catalogpb.QueryRequest) *catalogpb.QueryResult {
	if node == c.cfg.Node {
		return (&server{catalog: c}).query(ctx, p).GetResult()
	}

	client, err := c.members.client(node)
	if err != nil {
		return nil
	}
	reply, _ := client.Query(ctx, p) // a failed call counts as no response
	return reply.GetResult()
}

// queryAsVoter executes q for a majority read. It returns errNotLeader unless r has applied every command in its log,
// and is one of exactly the given voters. A caller with an outdated list of voters could otherwise miss a write.
func (r *replica) queryAsVoter(q *catalogpb.Query, voters []string) (*catalogpb.QueryResult, error) {
	last := r.raft.LastIndex()
	view := r.machine.View()
	isVoter := slices.Contains(voters, r.name) && slices.Equal(voters, voterNames(r.wireServers()))
	if !isVoter || last > view.Index()+maxUnapplied {
		return nil, errNotLeader
	}

	for i := view.Index() + 1; i <= last; i++ { // the state machine never receives some of raft's own entries
		var entry raft.Log
		if r.store.GetLog(i, &entry) != nil || (entry.Type != raft.LogNoop && entry.Type != raft.LogBarrier) {
			return nil, errNotLeader
		}
	}
	return view.Query(q)
}

// voterNames returns the sorted replica names of the voters among servers.
func voterNames(servers []*catalogpb.Server) (names []string) {
	for _, s := range servers {
		if s.GetVoter() {
			names = append(names, s.GetRaft())
		}
	}
	slices.Sort(names)
	return names
}
