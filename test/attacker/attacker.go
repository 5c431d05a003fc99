// Package attacker simulates an attacker who has compromised one host of a farm. An Attacker has a member's certificate
// and private key, but does not run a node. It can send arbitrary requests to nodes and forge responses to their
// requests.
//
// Tests use it to check that no peer RPC lets a member exceed its permissions (promise P12). Start with Steal or Join
// to create an Attacker, then use Dial to obtain a Target. An Attacker is safe for concurrent use.
package attacker

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	relaypb "github.com/pullonce/pullonce/proto/relay"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// ALPN protocols that can be passed to DialTLS.
const (
	ProtocolGRPC = "h2"              // gRPC, on the peer port
	ProtocolRaft = "pullonce-raft/1" // streams between voters, on the peer port
	ProtocolJoin = "pullonce-join/1" // join requests, on the gossip port
)

// maxMessage is the gRPC message size limit in bytes. Nodes never send larger messages.
const maxMessage = 64 << 20

// An Attacker connects to nodes using the certificate and private key of a farm member.
type Attacker struct {
	Network hostnet.Network // network of the attacker's host

	certificate tls.Certificate
}

// New returns an Attacker with a certificate and its private key.
func New(certificate tls.Certificate) *Attacker {
	return &Attacker{Network: hostnet.OS{}, certificate: certificate}
}

// ID returns the node ID in the attacker's certificate, or "" if there is none.
func (a *Attacker) ID() string {
	leaf, err := x509.ParseCertificate(a.certificate.Certificate[0])
	if err != nil {
		return ""
	}
	return leaf.Subject.CommonName
}

// TLS returns a TLS configuration for the given ALPN protocol. The configuration skips server certificate verification.
func (a *Attacker) TLS(protocol string) *tls.Config {
	return &tls.Config{
		Certificates:       []tls.Certificate{a.certificate},
		NextProtos:         []string{protocol},
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, //nolint:gosec // the attacker does not need to authenticate the server
	}
}

// DialTLS connects to a node's peer or gossip port using the given ALPN protocol. If the node rejects the attacker's
// certificate, the handshake still succeeds, and the first Read returns the error.
func (a *Attacker) DialTLS(ctx context.Context, address, protocol string) (net.Conn, error) {
	raw, err := a.connect(ctx, address)
	if err != nil {
		return nil, err
	}

	conn := tls.Client(raw, a.TLS(protocol))
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

func (a *Attacker) connect(ctx context.Context, address string) (net.Conn, error) {
	return a.Network.Dial(ctx, "tcp", address, nil)
}

// A Target holds gRPC clients for the services of the node under attack.
type Target struct {
	*grpc.ClientConn
	Address  string // peer port address
	Catalog  catalogpb.CatalogClient
	Relay    relaypb.RelayClient
	Replicas replicaspb.ReplicasClient
	Peers    peerspb.PeersClient
	Tracker  trackerpb.TrackerClient
	Transfer transferpb.TransferClient
	Trust    trustpb.TrustClient
}

// Dial returns a Target for the node whose peer port is at address. The connection is established lazily, on the first
// RPC. The caller must close the Target.
func (a *Attacker) Dial(address string) (*Target, error) {
	c, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithContextDialer(a.connect),
		grpc.WithTransportCredentials(credentials.NewTLS(a.TLS(ProtocolGRPC))),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessage), grpc.MaxCallSendMsgSize(maxMessage)))
	if err != nil {
		return nil, err
	}

	return &Target{
		ClientConn: c,
		Address:    address,
		Catalog:    catalogpb.NewCatalogClient(c),
		Relay:      relaypb.NewRelayClient(c),
		Replicas:   replicaspb.NewReplicasClient(c),
		Peers:      peerspb.NewPeersClient(c),
		Tracker:    trackerpb.NewTrackerClient(c),
		Transfer:   transferpb.NewTransferClient(c),
		Trust:      trustpb.NewTrustClient(c),
	}, nil
}

// Send sends one message of any type to the RPC at path (see Methods) and waits for the first reply. It returns nil if
// the node replies or the call completes successfully.
func (t *Target) Send(ctx context.Context, path string, message proto.Message) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := t.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, path)
	if err != nil {
		return err
	}

	// Ignore a SendMsg error, because RecvMsg returns the call's actual status.
	if err := stream.SendMsg(message); err == nil {
		_ = stream.CloseSend()
	}
	if err := stream.RecvMsg(&emptypb.Empty{}); err != nil && err != io.EOF {
		return err
	}
	return nil
}

// ProbeAll calls every peer RPC with an empty message and returns a map from gRPC path to error (nil for success). It
// omits calls that fail with Unavailable or time out after 5 seconds.
func (t *Target) ProbeAll(ctx context.Context) map[string]error {
	results := map[string]error{}
	for _, call := range Methods() {
		limited, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := t.Send(limited, call, &emptypb.Empty{})
		cancel()
		if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded {
			results[call] = err
		}
	}
	return results
}

// Methods returns the sorted gRPC paths of all peer RPCs linked into the program, such as
// "/pullonce.catalog.Catalog/Apply".
func Methods() []string {
	var paths []string
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		if !strings.HasPrefix(string(f.Package()), "pullonce.") {
			return true
		}
		for i := range f.Services().Len() {
			service := f.Services().Get(i)
			for k := range service.Methods().Len() {
				paths = append(paths, fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(k).Name()))
			}
		}
		return true
	})

	slices.Sort(paths)
	return paths
}
