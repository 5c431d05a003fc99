package catalog

import (
	"cmp"
	"context"
	"errors"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// server implements the service that other nodes call.
type server struct {
	catalogpb.UnimplementedCatalogServer
	catalog *Catalog
}

// Hello returns this node's state. It fails when the caller is not the node that p names.
func (s *server) Hello(ctx context.Context, p *catalogpb.HelloRequest) (*catalogpb.HelloReply, error) {
	if err := peerid.Check(ctx, p.GetNode()); err != nil {
		return nil, err
	}
	return s.catalog.hello(), nil
}

// hello returns this node's reply to Hello: its catalog, the leader that it knows, the catalog's replicas, and how far
// its own replica is. A node without a replica passes on what other members told it.
func (c *Catalog) hello() *catalogpb.HelloReply {
	id, r := c.local.state()
	reply := &catalogpb.HelloReply{Node: c.cfg.Node, Catalog: id.Catalog, Raft: id.Raft, Replica: r != nil, RightsIndex: c.rightsIndex()}
	reply.Stamps = c.stamps.Load()
	if r == nil {
		rt := c.route()
		reply.Leader, reply.Servers, reply.Term = rt.leader, rt.servers, rt.term
		return reply
	}
	reply.Leader, _ = r.leader()
	reply.Servers, reply.Replaced, reply.Problem = r.wireServers(), r.machine.View().Replaced(), r.store.problem()
	if r.leads() { // only the leader asks all voters
		replies := c.members.recentReplies()
		for _, s := range reply.Servers {
			s.Problem = replies[s.GetNode()].GetProblem()
		}
	}
	reply.Applied, reply.Commit, reply.Term = r.raft.AppliedIndex(), r.raft.CommitIndex(), r.raft.CurrentTerm()
	reply.Applied = max(reply.Applied, r.machine.View().Index()) // after a start, raft applies nothing until there is a leader
	return reply
}

// wireServers returns the replicas in raft's latest configuration for other nodes.
func (r *replica) wireServers() []*catalogpb.Server {
	servers := r.servers()
	wire := make([]*catalogpb.Server, 0, len(servers))
	for _, s := range servers {
		name, node := parseReplicaAddress(s.Address)
		wire = append(wire, &catalogpb.Server{Node: node, Raft: name, Voter: s.Suffrage == raft.Voter})
	}
	return wire
}

// Join starts a replica on this node for the leader that calls, and returns the replica's name. The reply has a refusal
// instead when the node belongs to another catalog. It fails when the caller is not trusted or is not the node that p
// names, and when the replica cannot be started.
func (s *server) Join(ctx context.Context, p *catalogpb.JoinRequest) (*catalogpb.JoinReply, error) {
	if err := cmp.Or(peerid.Check(ctx, p.GetLeader()), s.catalog.checkTrusted(ctx)); err != nil {
		return nil, err
	}
	reply := &catalogpb.JoinReply{}
	err := s.catalog.local.change(ctx, func() (err error) {
		reply.Raft, reply.Refusal, err = s.catalog.startReplica(p.GetCatalog())
		return err
	})
	return reply, wireError(err)
}

// startReplica starts a replica of the catalog with that ID on this node, unless there is one, and returns its name. It first
// records on disk that the node keeps this replica. When catalog is "" or the node belongs to another catalog, nothing changes
// and refusal says so. err is set when the replica cannot be started.
func (c *Catalog) startReplica(catalog string) (name, refusal string, err error) {
	id := c.local.identity()
	switch {
	case catalog == "":
		return "", "of which catalog?", nil
	case id.Replica && id.Catalog == catalog:
		return id.Raft, "", nil
	case id.Catalog != "" && id.Catalog != catalog:
		return "", "belongs to another catalog", nil
	}
	id.Catalog, id.Replica = catalog, true
	if err := c.local.setIdentity(id); err != nil {
		return "", "", err
	}
	return id.Raft, "", c.local.attach(id)
}

// Retire closes and deletes this node's replica, because the leader has removed it from the catalog. When the node does
// not have the replica that p names, nothing changes and the reply has a refusal. It fails when the caller is not trusted,
// and when the replica cannot be closed or deleted.
func (s *server) Retire(ctx context.Context, p *catalogpb.RetireRequest) (*catalogpb.RetireReply, error) {
	if err := s.catalog.checkTrusted(ctx); err != nil {
		return nil, err
	}
	reply := &catalogpb.RetireReply{}
	err := s.catalog.local.change(ctx, func() error {
		id := s.catalog.local.identity()
		if !id.Replica || id.Catalog != p.GetCatalog() || id.Raft != p.GetRaft() {
			reply.Refusal = "no such replica here"
			return nil
		}
		return s.catalog.local.retire(id.Catalog)
	})
	return reply, wireError(err)
}

// Confirm returns the term of this node's replica, or a refusal when the node does not have the replica that p names.
// It does not touch the disk, because a leader with a slow disk must be confirmed too. It fails when the caller is not
// trusted.
func (s *server) Confirm(ctx context.Context, p *catalogpb.ConfirmRequest) (*catalogpb.ConfirmReply, error) {
	if err := s.catalog.checkTrusted(ctx); err != nil {
		return nil, err
	}
	r := s.catalog.local.current()
	if r == nil || r.catalog != p.GetCatalog() || r.name != p.GetRaft() {
		return &catalogpb.ConfirmReply{Refusal: "no such replica here"}, nil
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
