package catalog

import (
	"context"
	"errors"
	"strings"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// server implements the Catalog gRPC service.
type server struct {
	catalogpb.UnimplementedCatalogServer
	catalog *Catalog
}

// Hello returns this server's state.
func (s *server) Hello(context.Context, *catalogpb.HelloRequest) (*catalogpb.HelloReply, error) {
	reply := s.catalog.hello()
	reply.Version = versionOf(reply)
	reply.Time = s.catalog.cfg.now().UnixNano()
	return reply, nil
}

func (c *Catalog) hello() *catalogpb.HelloReply {
	id, r := c.local.state()
	reply := &catalogpb.HelloReply{
		Node:     c.cfg.Node,
		Catalog:  id.Catalog,
		Stopping: c.stopping.Load(),
		Draining: c.members.isDraining(),
		Lost:     c.lost.Load(),
		Events:   true,
	}
	if r == nil || r.isEmpty() {
		reply.Founder = c.founder()
	}

	if failed := c.local.failure(); failed != nil {
		reply.Raft = id.Raft
		reply.Problem = strings.ToValidUTF8(failed.err.Error(), "?")
		reply.Written = failed.written
		reply.Skipped = failed.skipped
		reply.LastTerm = failed.last.term
		reply.Last = failed.last.index
		return reply
	}

	if r == nil {
		return reply
	}

	view := r.machine.View()
	reply.Raft = r.name
	reply.Servers = r.wireServers()
	reply.Problem = r.store.problem()
	reply.Leader, _ = r.leader()
	reply.Written = view.Written()
	reply.Replaced = view.Replaced()

	reply.Term = r.raft.CurrentTerm()
	reply.Commit = r.raft.CommitIndex()
	reply.Last = r.raft.LastIndex()
	reply.Applied = r.progress()
	reply.LastTerm = reply.GetTerm() // every leader appends an entry when its term starts
	if reply.GetLeader() == "" {
		reply.LastTerm = r.lastTerm()
	}

	for _, s := range reply.GetServers() {
		s.Departed = c.voters.hasDeparted(s)
	}

	if r.isLeader() { // only the leader polls all servers
		replies := c.members.recentReplies()
		for _, s := range reply.GetServers() {
			s.Silent = s.GetRaft() != r.name && !hostsReplica(replies[s.GetNode()], s)
			s.Problem = replies[s.GetNode()].GetProblem()
			s.Draining = replies[s.GetNode()].GetDraining()
		}
	}

	return reply
}

// hostsReplica reports whether reply, which may be nil, comes from a node that still has replica s.
func hostsReplica(reply *catalogpb.HelloReply, s *catalogpb.Server) bool {
	return reply.GetRaft() == s.GetRaft()
}

// wireServers returns the replicas in raft's latest configuration.
func (r *replica) wireServers() []*catalogpb.Server {
	servers := r.servers()
	wire := make([]*catalogpb.Server, 0, len(servers))
	for _, s := range servers {
		name, node := parseReplicaAddress(s.Address)
		wire = append(wire, &catalogpb.Server{Node: node, Raft: name, Voter: s.Suffrage == raft.Voter})
	}
	return wire
}

// Confirm returns the local replica's current term. If this node does not have the requested replica, it sets the
// reply's Refusal field instead. Confirm performs no disk I/O, so a slow disk cannot prevent the leader from confirming
// its leadership.
func (s *server) Confirm(_ context.Context, p *catalogpb.ConfirmRequest) (*catalogpb.ConfirmReply, error) {
	r := s.catalog.local.current()
	if r == nil || r.catalog != p.GetCatalog() || r.name != p.GetRaft() {
		return &catalogpb.ConfirmReply{Refusal: "this server does not have the requested replica"}, nil
	}
	return &catalogpb.ConfirmReply{Term: r.raft.CurrentTerm()}, nil
}

// wireError converts an error to a gRPC status with the same text.
func wireError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	}
	return status.Error(codes.Internal, err.Error())
}
