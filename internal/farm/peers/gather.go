package peers

import (
	"cmp"
	"context"
	"hash/maphash"
	"math"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// maxForwarded is the maximum number of members in one Forward request. It is enough for a farm of 65,000 nodes.
const maxForwarded = 256

// Gather sends a request to many members and returns their replies by member ID. It uses a two-level tree (ADR 30):
// about sqrt(N) of the N agents forward the request to the rest. Gather returns when all forwarders have finished or
// ctx is done.
//
// The result contains only forwarded replies, so it omits servers, the forwarders themselves and any members that did
// not reply. It is empty if the farm is small or the call is not Forwardable. The caller must leave enough time to
// query the missing members directly. Otherwise, a failed forwarder could hide members or their errors.
func Gather[R any, P interface {
	*R
	proto.Message
}](ctx context.Context, n *Network, members []member.Member, call string, request proto.Message) map[string]P {
	raw, err := proto.Marshal(request)
	if err != nil || !rules[call].Forwardable {
		return nil
	}

	var mu sync.Mutex
	replies := map[string]P{}
	var calls sync.WaitGroup
	for _, b := range n.branches(members) {
		calls.Go(func() {
			n.callBranch(ctx, b, call, raw, func(r *peerspb.ForwardReply) {
				reply := P(new(R))
				if proto.Unmarshal(r.GetReply(), reply) != nil {
					return
				}

				mu.Lock()
				defer mu.Unlock()
				replies[r.GetNode()] = reply
			})
		})
	}

	calls.Wait()
	return replies
}

// A branch is a subtree of Gather's call tree: one forwarder and the IDs of the members it calls.
type branch struct {
	forwarder member.Member
	leaves    []string
}

// branches divides the live agents into groups and picks a forwarder for each. It orders agents by a hash with a secret
// per-process seed. The order is stable, so repeated queries reuse connections. It is also unpredictable, so an agent
// cannot become a forwarder by choosing its ID.
func (n *Network) branches(members []member.Member) []branch {
	type ranked struct {
		hash  uint64
		index int
	}

	var agents []ranked
	for i, m := range members {
		if m.Alive() && !m.Server && m.ID != n.cfg.Self.ID {
			agents = append(agents, ranked{maphash.String(n.forwarderSeed, m.ID), i})
		}
	}
	if len(agents) <= n.cfg.MaxDirect {
		return nil
	}

	slices.SortFunc(agents, func(a, b ranked) int { return cmp.Compare(a.hash, b.hash) })
	var branches []branch
	for group := range slices.Chunk(agents, int(math.Ceil(math.Sqrt(float64(len(agents)))))) {
		b := branch{forwarder: members[group[0].index]}
		for _, leaf := range group[1:] {
			b.leaves = append(b.leaves, members[leaf.index].ID)
		}
		branches = append(branches, b)
	}

	return branches
}

// callBranch sends request through b's forwarder and passes each reply to deliver. It returns when the forwarder
// finishes or fails.
func (n *Network) callBranch(
	ctx context.Context, b branch, call string, request []byte, deliver func(*peerspb.ForwardReply),
) {
	conn, err := n.Conn(b.forwarder.PeerAddr)
	if err != nil {
		return
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	client := peerspb.NewPeersClient(peerid.Bind(conn, b.forwarder.ID))
	stream, err := client.Forward(ctx, &peerspb.ForwardRequest{Call: call, Request: request, Nodes: b.leaves})
	if err != nil {
		return
	}

	for range b.leaves {
		reply, err := stream.Recv()
		if err != nil || !slices.Contains(b.leaves, reply.GetNode()) {
			return
		}
		deliver(reply)
	}
}

// Forward implements peerspb.PeersServer. It accepts only Forwardable calls, because it forwards them with this node's
// certificate instead of the caller's.
func (s service) Forward(r *peerspb.ForwardRequest, stream grpc.ServerStreamingServer[peerspb.ForwardReply]) error {
	if !rules[r.GetCall()].Forwardable {
		return status.Errorf(codes.PermissionDenied, "%.80q may not be forwarded", r.GetCall())
	}

	request := &emptypb.Empty{} // preserves the request as unknown fields
	err := proto.Unmarshal(r.GetRequest(), request)
	if err != nil || len(r.GetNodes()) > maxForwarded || s.n.opts.Member == nil {
		return status.Error(codes.InvalidArgument, "this node cannot forward the request to other nodes")
	}

	var sending sync.Mutex
	var calls sync.WaitGroup
	for _, id := range r.GetNodes() {
		calls.Go(func() {
			reply, ok := s.n.callLeaf(stream.Context(), id, r.GetCall(), request)
			if !ok {
				return
			}

			sending.Lock()
			defer sending.Unlock()
			// If Send fails, the caller of Gather queries the member directly.
			_ = stream.Send(&peerspb.ForwardReply{Node: id, Reply: reply})
		})
	}

	calls.Wait()
	return nil
}

func (n *Network) callLeaf(ctx context.Context, id, call string, request proto.Message) ([]byte, bool) {
	m, known := n.opts.Member(id)
	if !known {
		return nil, false
	}
	conn, err := n.Conn(m.PeerAddr)
	if err != nil {
		return nil, false
	}

	reply := &emptypb.Empty{}
	err = peerid.Bind(conn, id).Invoke(ctx, call, request, reply)
	return reply.ProtoReflect().GetUnknown(), err == nil
}
