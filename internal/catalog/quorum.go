package catalog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

var errCatchingUp = errors.New("this server has not finished replicating the catalog")

// Ready returns nil once the next server may be stopped: this replica has caught up, and the catalog would keep its
// quorum without any one server, or has too few servers for that. From then on the result stays nil, so that a rolling
// restart cannot deadlock. The exception is ErrLost, which stops a tool from replacing the remaining hosts. An agent is
// always ready. Ready does not block.
func (c *Catalog) Ready() error {
	if !c.cfg.Server {
		return nil
	}
	if err := c.checkLost(); err != nil {
		return err
	}
	if err := c.readiness.Load(); err != nil {
		return *err
	}
	return errCatchingUp
}

// becomeReady updates the result of Ready until it is nil or ctx is done.
func (c *Catalog) becomeReady(ctx context.Context) error {
	for {
		err := c.checkReady(ctx)
		c.readiness.Store(&err)
		if err == nil || sleep.For(ctx, c.cfg.Poll/4) != nil {
			return nil
		}
	}
}

// checkReady returns an error describing the first unmet condition of Ready, or nil. It calls all servers, because
// gossip and cached replies may still include a server that was just killed.
func (c *Catalog) checkReady(ctx context.Context) error {
	if failed := c.local.failure(); failed != nil {
		return fmt.Errorf("%s: %w", Failed, failed.err)
	}
	r := c.local.current()
	if r == nil || r.isEmpty() {
		return fmt.Errorf("%s: %s", WaitingForCatalog, c.waitingFor())
	}
	leader, _ := r.leader()
	if leader == "" {
		return ErrNoQuorum
	}
	servers := r.wireServers()
	replies := c.probe(ctx, servers)
	if replies[leader].GetLeader() != leader {
		return ErrNoQuorum
	}
	own := replies[c.cfg.Node]
	isListed := slices.ContainsFunc(servers, func(s *catalogpb.Server) bool { return hostsReplica(own, s) })
	if !isListed || own.GetLast() < replies[leader].GetCommit() {
		return errCatchingUp
	}

	working, workingVoters, voters := 0, 0, 0
	for _, s := range servers {
		reply := replies[s.GetNode()]
		voters += b2i(s.GetVoter())
		if !isReplicaHealthy(reply, s) {
			continue
		}
		working++
		workingVoters += b2i(s.GetVoter())
		// A voter that has missed the latest configuration change would not vote for the new voter.
		isInSync := reply.GetLeader() == leader && configurationOf(reply.GetServers()) == configurationOf(servers)
		if s.GetVoter() && !isInSync {
			return errors.New("a change of catalog voters is in progress")
		}
	}
	spare := workingVoters - quorumOf(voters)
	switch {
	case spare < 0:
		return ErrNoQuorum
	case spare == 0 && working >= 3:
		return errors.New("the catalog would lose its quorum if another server stopped: " +
			"wait for the unavailable voter to be replaced")
	case workingVoters < min(working, 3): // the farm is growing to two servers
		return errors.New("this server is not a catalog voter yet")
	}
	return nil
}

// CanLose returns nil if the catalog would keep its quorum without the server with the given ID. Draining servers do
// not count. It calls the voters, and therefore blocks for up to Config.CallTimeout.
func (c *Catalog) CanLose(id string) error {
	servers := c.route().servers
	if !slices.Contains(nodesOf(servers), id) {
		return nil
	}
	voters := slices.DeleteFunc(slices.Clone(servers), func(s *catalogpb.Server) bool { return !s.GetVoter() })
	replies := c.probe(doneContext{c.local.stopped}, voters)
	left := 0
	for _, s := range voters {
		left += b2i(s.GetNode() != id && isReplicaHealthy(replies[s.GetNode()], s))
	}
	if need := quorumOf(len(voters)); left < need {
		return fmt.Errorf(
			"the catalog needs %d of its %d voters, but only %d healthy voters would remain: add a server first",
			need, len(voters), left)
	}
	return nil
}

// probe sends Hello to the servers and returns their replies, plus this node's own, by node ID.
func (c *Catalog) probe(ctx context.Context, servers []*catalogpb.Server) map[string]*catalogpb.HelloReply {
	others := slices.DeleteFunc(nodesOf(servers), func(id string) bool { return id == c.cfg.Node })
	replies := c.members.helloAll(ctx, others)
	replies[c.cfg.Node] = c.hello()
	return replies
}

// isReplicaHealthy reports whether the sender of a reply, which may be nil, has the replica s, can write to it, and is
// not about to stop.
func isReplicaHealthy(reply *catalogpb.HelloReply, s *catalogpb.Server) bool {
	return hostsReplica(reply, s) && reply.GetProblem() == "" && !reply.GetDraining() && !reply.GetStopping()
}

func quorumOf(voters int) int { return voters/2 + 1 }
