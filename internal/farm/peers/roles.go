package peers

import (
	"context"
	"errors"
	"maps"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// A Rule specifies which ends of an RPC must present a server certificate.
type Rule struct {
	// FromServer is for calls that change the farm or reveal its secrets.
	FromServer bool
	// ToServer is for calls that carry credentials or whose response the caller cannot verify.
	ToServer bool
	// Forwardable is for calls that any member may make and whose responses are only informational. See [Gather].
	Forwardable bool
}

var (
	anyToAny       = Rule{}
	forwardable    = Rule{Forwardable: true}
	anyToServer    = Rule{ToServer: true}
	serverToAny    = Rule{FromServer: true}
	serverToServer = Rule{FromServer: true, ToServer: true}
)

// rules lists every RPC between nodes; unlisted calls are denied. Handlers and callers do not check roles themselves.
var rules = map[string]Rule{
	"/pullonce.peers.Peers/Ping":         anyToAny,
	"/pullonce.peers.Peers/PingBack":     anyToAny,
	"/pullonce.peers.Peers/Status":       forwardable,
	"/pullonce.peers.Peers/Pulls":        anyToAny,
	"/pullonce.peers.Peers/PrivatePulls": serverToAny,
	"/pullonce.peers.Peers/Forward":      anyToAny,

	"/pullonce.hosts.Hosts/ListMissing": anyToServer,

	"/pullonce.drain.Drain/Change": serverToAny,

	"/pullonce.trust.Trust/Sync": anyToAny,

	"/pullonce.tracker.Tracker/Locate":   anyToAny,
	"/pullonce.tracker.Tracker/Announce": anyToAny,
	"/pullonce.tracker.Tracker/MayDrop":  anyToAny,
	"/pullonce.tracker.Tracker/Manifest": anyToAny,
	"/pullonce.tracker.Tracker/Document": anyToServer,
	"/pullonce.tracker.Tracker/Records":  serverToServer,

	"/pullonce.transfer.Transfer/Register": anyToAny,
	"/pullonce.transfer.Transfer/Exchange": anyToAny,
	"/pullonce.transfer.Transfer/Piece":    anyToAny,
	"/pullonce.transfer.Transfer/Range":    anyToAny,
	"/pullonce.transfer.Transfer/Scatter":  anyToAny,
	"/pullonce.transfer.Transfer/TakeOver": anyToAny,
	"/pullonce.transfer.Transfer/Probe":    anyToAny,

	"/pullonce.catalog.Catalog/Hello":         anyToServer,
	"/pullonce.catalog.Catalog/Query":         anyToServer,
	"/pullonce.catalog.Catalog/Grant":         anyToServer,
	"/pullonce.catalog.Catalog/QuerySettings": serverToServer,
	"/pullonce.catalog.Catalog/Apply":         serverToServer,
	"/pullonce.catalog.Catalog/Confirm":       serverToServer,
	"/pullonce.catalog.Catalog/LastState":     serverToServer,

	"/pullonce.replicas.Replicas/List":      serverToServer,
	"/pullonce.replicas.Replicas/Keep":      serverToServer,
	"/pullonce.replicas.Replicas/Store":     serverToServer,
	"/pullonce.replicas.Replicas/Fetch":     serverToServer,
	"/pullonce.replicas.Replicas/Verify":    serverToServer,
	"/pullonce.replicas.Replicas/ReadRange": serverToServer,
	"/pullonce.replicas.Replicas/Collect":   serverToServer,
	"/pullonce.replicas.Replicas/Remove":    serverToServer,
	"/pullonce.replicas.Replicas/Pending":   serverToServer,

	"/pullonce.replicas.Replicas/ConfirmLoss": anyToServer,

	"/pullonce.relay.Relay/Pass": anyToServer,

	"/pullonce.unpack.Unpack/Find": anyToServer,

	"/pullonce.rollout.Rollout/Check":        serverToAny,
	"/pullonce.rollout.Rollout/Progress":     forwardable,
	"/pullonce.rollout.Rollout/Sync":         serverToAny,
	"/pullonce.rollout.Rollout/RemoveCached": serverToAny,
	"/pullonce.rollout.Rollout/Unlink":       serverToAny,
	"/pullonce.rollout.Rollout/ListStored":   forwardable,
	"/pullonce.rollout.Rollout/Watch":        forwardable,
	"/pullonce.rollout.Rollout/ListTagged":   anyToServer,
	"/pullonce.rollout.Rollout/LastKnown":    anyToServer,
	"/pullonce.rollout.Rollout/ListHosted":   anyToServer,
	"/pullonce.rollout.Rollout/Deployments":  anyToServer,
	"/pullonce.rollout.Rollout/RemovalLog":   anyToServer,
	"/pullonce.rollout.Rollout/Slot":         anyToServer,
	"/pullonce.rollout.Rollout/Running":      anyToServer,
	"/pullonce.rollout.Rollout/Resolve":      serverToServer,
	"/pullonce.rollout.Rollout/Change":       serverToServer,
	"/pullonce.rollout.Rollout/Retain":       serverToServer,
}

// errStreamWithAgent is returned if either end of a Raft stream is not a server.
var errStreamWithAgent = errors.New("a Raft connection is allowed only between two servers")

// Calls returns the gRPC names of all calls between nodes, such as "/pullonce.peers.Peers/Ping", sorted.
func Calls() []string { return slices.Sorted(maps.Keys(rules)) }

// RuleOf returns the rule for call and reports whether one exists.
func RuleOf(call string) (Rule, bool) {
	rule, ok := rules[call]
	return rule, ok
}

// isServer reports whether the peer presented a server certificate.
func isServer(info credentials.AuthInfo) bool {
	conn, ok := info.(connInfo)
	return ok && conn.peer.Server
}

// authorize returns PermissionDenied unless the caller's role permits call.
func authorize(ctx context.Context, call string) error {
	rule, known := rules[call]
	if !known {
		return status.Errorf(codes.PermissionDenied, "neither servers nor agents are allowed to call %s", call)
	}

	if !rule.FromServer {
		return nil
	}
	if caller, ok := peer.FromContext(ctx); ok && isServer(caller.AuthInfo) {
		return nil
	}
	return status.Errorf(codes.PermissionDenied, "only servers may call %s", call)
}

// checkCallers returns interceptors that enforce Rule.FromServer and track which connections are in use.
func (n *Network) checkCallers() []grpc.ServerOption {
	unary := func(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if err := authorize(ctx, info.FullMethod); err != nil {
			return nil, err
		}
		defer n.idle.beginCall(ctx)()
		return handle(ctx, request)
	}

	stream := func(service any, s grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		if err := authorize(s.Context(), info.FullMethod); err != nil {
			return err
		}
		defer n.idle.beginCall(s.Context())()
		return handle(service, s)
	}

	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

// checkCallee enforces Rule.ToServer. It implements credentials.PerRPCCredentials, so that gRPC runs the check after
// choosing a connection and before sending the request.
type checkCallee struct{}

// GetRequestMetadata checks the peer's role and adds no metadata. If the call requires a server but the peer is an
// agent, it fails with code Unavailable, so that the caller tries the next server.
func (checkCallee) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	request, _ := credentials.RequestInfoFromContext(ctx)
	if rules[request.Method].ToServer && !isServer(request.AuthInfo) {
		return nil, status.Errorf(codes.Unavailable, "%s can only be called on a server, but the peer is an agent",
			request.Method)
	}
	return nil, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (checkCallee) RequireTransportSecurity() bool { return true }
