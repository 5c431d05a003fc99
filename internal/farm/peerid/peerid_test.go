package peerid_test

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
)

type fakeAuthInfo string

func (fakeAuthInfo) AuthType() string { return "test" }

func (i fakeAuthInfo) PeerID() string { return string(i) }

// withPeer returns a context for a gRPC call from a peer with the given authentication information.
func withPeer(ctx context.Context, auth credentials.AuthInfo) context.Context {
	return peer.NewContext(ctx, &peer.Peer{AuthInfo: auth})
}

func TestCheckRejectsMismatchedNodeID(t *testing.T) {
	ctx := withPeer(t.Context(), fakeAuthInfo("a"))
	if err := peerid.Check(ctx, "a"); err != nil {
		t.Errorf("Check(caller's ID) = %v; want nil", err)
	}
	if err := peerid.Check(ctx, "b"); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Check(another node's ID) = %v; want PermissionDenied", err)
	}
	if err := peerid.Check(ctx, ""); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Check(empty ID) = %v; want PermissionDenied", err)
	}
}

func TestCheckRejectsUnauthenticatedCaller(t *testing.T) {
	contexts := map[string]context.Context{"no peer": t.Context(), "no certificate": withPeer(t.Context(), nil)}
	for name, ctx := range contexts {
		for _, sender := range []string{"b", ""} {
			if err := peerid.Check(ctx, sender); status.Code(err) != codes.PermissionDenied {
				t.Errorf("Check(%q) with %s = %v; want PermissionDenied", sender, name, err)
			}
		}
	}
}
