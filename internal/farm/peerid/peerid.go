// Package peerid returns the id of the node at the other end of a gRPC call, from the certificate of the connection, so
// that no node can impersonate another.
//
// Its functions are safe for concurrent use.
package peerid

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// A Peer is what the certificate at the other end of a connection proves.
type Peer struct {
	ID     string
	Server bool // false for an agent
}

// A Holder knows the id in the certificate of the other node. Connections implement it, and so does the
// credentials.AuthInfo of a call.
type Holder interface {
	PeerID() string
}

// From returns the id of the node that makes the call with this context. It reports false if the call does not come
// from another node.
func From(ctx context.Context) (id string, ok bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "", false
	}
	h, ok := p.AuthInfo.(Holder)
	if !ok {
		return "", false
	}
	return h.PeerID(), true
}

// Check returns an error with code PermissionDenied unless the caller's certificate has the id sender.
func Check(ctx context.Context, sender string) error {
	if id, ok := From(ctx); !ok || id != sender {
		return status.Errorf(codes.PermissionDenied, "node %.64q sent a message claiming to be from %.64q", id, sender)
	}
	return nil
}
