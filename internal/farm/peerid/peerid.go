// Package peerid identifies gRPC peers by their certificates, so that nodes cannot impersonate each other.
//
// A [Peer] is a verified identity. Start with [From] and [Check] for handlers, and [Bind] for clients. All functions
// are safe for concurrent use.
package peerid

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// A Peer is the identity in a remote node's verified certificate.
type Peer struct {
	ID     string
	Server bool // false for an agent
}

// An Identifier provides the node ID from a peer's certificate. It is implemented by peer connections and their
// credentials.AuthInfo.
type Identifier interface {
	PeerID() string
}

// From returns the calling node's ID from a handler's context. It returns false if the caller is not another node.
func From(ctx context.Context) (id string, ok bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "", false
	}
	h, ok := p.AuthInfo.(Identifier)
	if !ok {
		return "", false
	}
	return h.PeerID(), true
}

// Check verifies that sender matches the node ID in the caller's certificate. If not, it returns an error with code
// PermissionDenied.
func Check(ctx context.Context, sender string) error {
	if id, ok := From(ctx); !ok || id != sender {
		return status.Errorf(codes.PermissionDenied, "node %.64q sent a message claiming to be from %.64q", id, sender)
	}
	return nil
}
