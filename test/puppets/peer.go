package puppets

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// newNetwork returns the peers.Network that all puppets share, configured as on a real node. To get its own
// connections, each puppet prefixes the destination address with its IP address, as in "127.100.0.1/127.0.0.1:5947".
func (c *Crowd) newNetwork() (*peers.Network, error) {
	cfg := peers.Default()
	cfg.Self = member.Member{ID: "puppets", PeerAddr: "all"}
	cfg.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		from, to, _ := strings.Cut(address, "/")
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}, Control: peers.SocketOptions}
		return dialer.DialContext(ctx, "tcp", to)
	}
	return peers.New(cfg, handshaker(c.at), peers.Options{}, slog.New(slog.DiscardHandler))
}

// conn returns the connection from a puppet to a peer address.
func (p *puppet) conn(address string) (*peers.Conn, error) {
	return p.network.Conn(p.ip.String() + "/" + address)
}

// A handshaker implements peers.Secure. It looks up the puppet for a connection's local address and presents that
// puppet's certificate. It does not verify the peer's certificate.
type handshaker func(local net.Addr) *puppet

func (h handshaker) Client(ctx context.Context, raw net.Conn, _, _ string) (net.Conn, peerid.Peer, error) {
	return h.handshake(ctx, raw, tls.Client)
}

func (h handshaker) Server(ctx context.Context, raw net.Conn) (net.Conn, peerid.Peer, string, error) {
	conn, peer, err := h.handshake(ctx, raw, tls.Server)
	return conn, peer, peers.ProtocolGRPC, err
}

func (h handshaker) handshake(
	ctx context.Context, raw net.Conn, side func(net.Conn, *tls.Config) *tls.Conn,
) (net.Conn, peerid.Peer, error) {
	p := h(raw.LocalAddr())
	if p == nil {
		return nil, peerid.Peer{}, errors.New("no puppet matches the connection's local address")
	}

	conn := side(raw, &tls.Config{
		Certificates:                []tls.Certificate{p.certificate},
		NextProtos:                  []string{peers.ProtocolGRPC},
		MinVersion:                  tls.VersionTLS13,
		ClientAuth:                  tls.RequireAnyClientCert,
		SessionTicketsDisabled:      true,
		DynamicRecordSizingDisabled: true,
		InsecureSkipVerify:          true, //nolint:gosec // the real node checks; a second check would only cost the machine time
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, peerid.Peer{}, err
	}

	subject := conn.ConnectionState().PeerCertificates[0].Subject
	return conn, peerid.Peer{ID: subject.CommonName, Server: slices.Contains(subject.OrganizationalUnit, "server")}, nil
}

// newServer returns the gRPC server shared by all puppets.
func (c *Crowd) newServer() *grpc.Server {
	unary := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		c.calls.Add(1)
		return handle(ctx, request)
	}
	stream := func(service any, s grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		c.calls.Add(1)
		return handle(service, s)
	}

	s := grpc.NewServer(append(c.network.ServerOptions(), grpc.ChainUnaryInterceptor(unary),
		grpc.ChainStreamInterceptor(stream))...)
	peerspb.RegisterPeersServer(s, peersService{c: c})
	trackerpb.RegisterTrackerServer(s, trackerService{})
	transferpb.RegisterTransferServer(s, transferService{c: c})
	return s
}

// callee returns the puppet to which an RPC is addressed.
func (c *Crowd) callee(ctx context.Context) *puppet {
	connection, _ := grpcpeer.FromContext(ctx)
	return c.at(connection.LocalAddr)
}

type peersService struct {
	peerspb.UnimplementedPeersServer
	c *Crowd
}

func (s peersService) Ping(ctx context.Context, _ *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: s.c.callee(ctx).ID, TimeNs: time.Now().UnixNano()}, nil
}

func (peersService) PingBack(context.Context, *peerspb.PingBackRequest) (*peerspb.PingBackReply, error) {
	return &peerspb.PingBackReply{Reached: true}, nil
}

func (s peersService) Status(ctx context.Context, _ *peerspb.StatusRequest) (*peerspb.StatusReply, error) {
	return s.c.statusOf(s.c.callee(ctx))
}

// Forward responds on behalf of the listed puppets without calling them.
func (s peersService) Forward(
	req *peerspb.ForwardRequest, stream grpc.ServerStreamingServer[peerspb.ForwardReply],
) error {
	if req.GetCall() != peerspb.Peers_Status_FullMethodName {
		return fmt.Errorf("puppets do not support forwarding RPC %s", req.GetCall())
	}

	for _, id := range req.GetNodes() {
		p := s.c.withID(id)
		if p == nil {
			continue // the caller queries real agents directly
		}

		reply, err := s.c.statusOf(p)
		if err != nil {
			return err
		}
		raw, _ := proto.Marshal(reply) // no string fields, so it cannot fail
		if err := stream.Send(&peerspb.ForwardReply{Node: id, Reply: raw}); err != nil {
			return err
		}
	}
	return nil
}

// Imitate makes all puppets report the status of a real agent as their own.
func (c *Crowd) Imitate(agent adminapi.NodeStatus) { c.status.Store(&agent) }

func (c *Crowd) statusOf(p *puppet) (*peerspb.StatusReply, error) {
	model := c.status.Load()
	if model == nil {
		return nil, errors.New("puppet status is not set; call Imitate first")
	}

	own := *model
	own.ID = p.ID
	own.Name = p.Name
	own.BootID = p.BootID
	own.Addresses.Peer = p.PeerAddr
	raw, err := json.Marshal(own)
	return &peerspb.StatusReply{Json: raw, TimeNs: time.Now().UnixNano()}, err
}

// A trackerService emulates a tracker that has an empty cache and always agrees with the caller's ring hash.
type trackerService struct {
	trackerpb.UnimplementedTrackerServer
}

func (trackerService) Announce(_ context.Context, req *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	return &trackerpb.AnnounceReply{RingHash: req.GetRingHash()}, nil
}

func (trackerService) Locate(context.Context, *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	return &trackerpb.LocateReply{}, nil
}
