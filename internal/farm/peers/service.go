package peers

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/pulls"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// Register adds the Peers service to the gRPC server of the peer listener.
func (n *Network) Register(s *grpc.Server) { peerspb.RegisterPeersServer(s, service{n: n}) }

type service struct {
	peerspb.UnimplementedPeersServer
	n *Network
}

// Ping returns this node's ID and current time.
func (s service) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: s.n.cfg.Self.ID, TimeNs: time.Now().UnixNano()}, nil
}

// PingBack pings the caller at the peer address it advertises in gossip, and reports whether it responds.
func (s service) PingBack(ctx context.Context, _ *peerspb.PingBackRequest) (*peerspb.PingBackReply, error) {
	if s.n.opts.Member == nil {
		return &peerspb.PingBackReply{}, nil
	}
	caller, _ := peerid.From(ctx)
	m, known := s.n.opts.Member(caller)
	return &peerspb.PingBackReply{Reached: known && s.n.Reachable(ctx, m)}, nil
}

// PingBack asks m to ping this node, and reports whether the ping succeeded.
func (n *Network) PingBack(ctx context.Context, m member.Member) (reached bool, err error) {
	c, err := n.Conn(m.PeerAddr)
	if err != nil {
		return false, err
	}
	reply, err := peerspb.NewPeersClient(peerid.Bind(c, m.ID)).PingBack(ctx, &peerspb.PingBackRequest{})
	return reply.GetReached(), err
}

// Status returns this node's status in the admin API's JSON format.
func (s service) Status(ctx context.Context, _ *peerspb.StatusRequest) (*peerspb.StatusReply, error) {
	if s.n.opts.Status == nil {
		return nil, errors.New("status reporting is not available on this node")
	}
	raw, err := s.n.opts.Status(ctx)
	return &peerspb.StatusReply{Json: raw, TimeNs: time.Now().UnixNano()}, err
}

// Status returns another node's status in the admin API's JSON format. It sets no timeout.
func (n *Network) Status(ctx context.Context, m member.Member) ([]byte, error) {
	c, err := n.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}
	reply, err := peerspb.NewPeersClient(peerid.Bind(c, m.ID)).Status(ctx, &peerspb.StatusRequest{})
	return reply.GetJson(), err
}

// A StatusReport is one member's entry in the result of GatherStatus.
type StatusReport struct {
	JSON []byte
	// ClockOffset is the member's clock minus the local clock. The actual skew may be larger, because any difference
	// that the duration of the request could explain is excluded.
	ClockOffset time.Duration
}

// GatherStatus collects member status reports using [Gather].
func (n *Network) GatherStatus(ctx context.Context, members []member.Member) map[string]StatusReport {
	began := time.Now()
	replies := Gather[peerspb.StatusReply](ctx, n, members, peerspb.Peers_Status_FullMethodName,
		&peerspb.StatusRequest{})
	ended := time.Now()

	reports := make(map[string]StatusReport, len(replies))
	for id, reply := range replies {
		clock := time.Unix(0, reply.GetTimeNs())
		reports[id] = StatusReport{
			JSON:        reply.GetJson(),
			ClockOffset: max(clock.Sub(ended), 0) + min(clock.Sub(began), 0),
		}
	}
	return reports
}

// Pulls implements peerspb.PeersServer.
func (s service) Pulls(ctx context.Context, q *peerspb.PullsRequest) (*peerspb.PullsReply, error) {
	return s.pulls(ctx, pulls.Query{ID: q.GetId(), Image: q.GetImage()})
}

// PrivatePulls implements peerspb.PeersServer. Only servers can call it.
func (s service) PrivatePulls(ctx context.Context, q *peerspb.PullsRequest) (*peerspb.PullsReply, error) {
	return s.pulls(ctx, pulls.Query{ID: q.GetId(), Image: q.GetImage(), Private: true})
}

func (s service) pulls(ctx context.Context, q pulls.Query) (*peerspb.PullsReply, error) {
	if s.n.opts.Pulls == nil {
		return nil, errors.New("this node does not record pulls")
	}
	raw, err := s.n.opts.Pulls(ctx, q)
	return &peerspb.PullsReply{Json: raw}, err
}

// Pulls returns the recent pulls of another node as JSON. Only a server may set q.Private.
func (n *Network) Pulls(ctx context.Context, m member.Member, q pulls.Query) ([]byte, error) {
	c, err := n.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}

	client := peerspb.NewPeersClient(peerid.Bind(c, m.ID))
	call := client.Pulls
	if q.Private {
		call = client.PrivatePulls
	}

	reply, err := call(ctx, &peerspb.PullsRequest{Id: q.ID, Image: q.Image})
	return reply.GetJson(), err
}
