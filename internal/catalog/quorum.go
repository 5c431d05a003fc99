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

// Ready returns nil when a rolling restart may safely stop the next server. It does not block. An agent is always
// ready. A server is ready once its replica has caught up. With three or more servers, the catalog must also be able to
// survive one server failure.
//
// Once a server is ready it stays ready. Otherwise, stopping one server could make the others unready and deadlock the
// rolling restart. However, if the catalog is lost, Ready returns ErrLost to stop deployment tools from replacing the
// remaining hosts.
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

// becomeReady periodically checks readiness and stores the result for Ready. It returns once the server is ready or ctx
// is done.
func (c *Catalog) becomeReady(ctx context.Context) error {
	for {
		err := c.checkReady(ctx)
		c.readiness.Store(&err)
		if err == nil || sleep.For(ctx, c.cfg.Poll/4) != nil {
			return nil
		}
	}
}

// checkReady returns nil if this server is ready, or an error explaining why not. It contacts every server, because
// gossip and cached replies may still list a server that has just stopped.
func (c *Catalog) checkReady(ctx context.Context) error {
	if failed := c.local.failure(); failed != nil {
		return fmt.Errorf("%s: %w", Failed.description(), failed.err)
	}

	r := c.local.current()
	if r == nil || r.isEmpty() {
		return fmt.Errorf("%s: %s", WaitingForCatalog.description(), c.waitingFor())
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
	isOwn := func(s *catalogpb.Server) bool { return hostsReplica(own, s) }
	isListed := slices.ContainsFunc(servers, isOwn) && slices.ContainsFunc(replies[leader].GetServers(), isOwn)
	if !isListed || own.GetLast() < replies[leader].GetCommit() {
		return errCatchingUp
	}

	isOwnDeparted := func(s *catalogpb.Server) bool { return isOwn(s) && s.GetDeparted() }
	working := 0
	workingVoters := 0
	voters := 0
	for _, s := range servers {
		reply := replies[s.GetNode()]
		voters += b2i(s.GetVoter())
		if !isReplicaHealthy(reply, s) {
			continue
		}

		working++
		workingVoters += b2i(s.GetVoter())

		// Wait until all voters have the latest configuration. A voter with an older configuration would not vote for a
		// newly promoted server.
		isInSync := reply.GetLeader() == leader && configurationOf(reply.GetServers()) == configurationOf(servers)
		if s.GetVoter() && !isInSync {
			return errors.New("a change of catalog voters is in progress")
		}

		// A voter that still treats this server as departed could not hand over its hosted blobs to it in a drain.
		if s.GetVoter() && slices.ContainsFunc(reply.GetServers(), isOwnDeparted) {
			return fmt.Errorf("server %s has not noticed yet that this server is back", c.members.nameOf(s.GetNode()))
		}
	}

	spare := workingVoters - quorumOf(voters)
	switch {
	case spare < 0:
		return ErrNoQuorum
	case spare == 0 && working >= 3:
		return errors.New("the catalog would lose its quorum if another server stopped: " +
			"wait for the unavailable voter to be replaced")
	case workingVoters < min(working, 3): // a second server has joined but is not a voter yet
		return errors.New("this server is not a catalog voter yet")
	}

	return nil
}

// CanLose returns nil if the catalog would keep its quorum after the given server stops. Draining servers do not count
// toward the quorum. CanLose polls the voters, so it may block for up to Config.CallTimeout.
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
			"%d of its %d voters must be healthy, but only %d would remain; start or add a server first",
			need, len(voters), left)
	}
	return nil
}

// probe sends Hello to the given servers and returns their replies, keyed by node ID. The result includes a reply for
// this node.
func (c *Catalog) probe(ctx context.Context, servers []*catalogpb.Server) map[string]*catalogpb.HelloReply {
	others := slices.DeleteFunc(nodesOf(servers), func(id string) bool { return id == c.cfg.Node })
	replies := c.members.helloAll(ctx, others)
	replies[c.cfg.Node] = c.hello()
	return replies
}

// isReplicaHealthy reports whether, according to reply, replica s is writable and its node is neither draining nor
// stopping. It returns false if reply is nil.
func isReplicaHealthy(reply *catalogpb.HelloReply, s *catalogpb.Server) bool {
	return hostsReplica(reply, s) && reply.GetProblem() == "" && !reply.GetDraining() && !reply.GetStopping()
}

func quorumOf(voters int) int { return voters/2 + 1 }
