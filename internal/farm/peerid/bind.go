package peerid

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// Bind wraps conn so that calls reach only the node with the given ID. If the peer's certificate has a different ID,
// calls fail with code Unavailable before sending anything. Addresses alone cannot be trusted, because members can
// forge them in gossip.
func Bind(conn grpc.ClientConnInterface, id string) grpc.ClientConnInterface {
	return boundConn{conn, grpc.PerRPCCredentials(expectedID(id))}
}

type boundConn struct {
	grpc.ClientConnInterface
	check grpc.CallOption
}

// Invoke implements grpc.ClientConnInterface.
func (c boundConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	return c.ClientConnInterface.Invoke(ctx, method, args, reply, append(opts, c.check)...)
}

// NewStream implements grpc.ClientConnInterface.
func (c boundConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return c.ClientConnInterface.NewStream(ctx, desc, method, append(opts, c.check)...)
}

// expectedID is the ID of the node that a call must reach. It implements credentials.PerRPCCredentials, so that gRPC
// runs the check after choosing a connection and before sending the request.
type expectedID string

// GetRequestMetadata rejects the call if the peer is not the expected node. It adds no metadata.
func (e expectedID) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	if h, ok := info.AuthInfo.(Identifier); ok && h.PeerID() != string(e) {
		return nil, status.Errorf(codes.Unavailable,
			"connected to node %.64q, but the request is intended for node %.64q",
			h.PeerID(), string(e))
	}
	return nil, nil
}

// RequireTransportSecurity returns false, because the check sends no secret.
func (expectedID) RequireTransportSecurity() bool { return false }
