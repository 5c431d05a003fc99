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

type info string

func (info) AuthType() string { return "test" }

func (i info) PeerID() string { return string(i) }

// with returns the context of a call over a connection with that certificate.
func with(ctx context.Context, auth credentials.AuthInfo) context.Context {
	return peer.NewContext(ctx, &peer.Peer{AuthInfo: auth})
}

func TestCheckRefusesTheIDOfAnotherNode(t *testing.T) {
	ctx := with(t.Context(), info("a"))
	if err := peerid.Check(ctx, "a"); err != nil {
		t.Errorf("Check() of the caller's id = %v; want nil", err)
	}
	if err := peerid.Check(ctx, "b"); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Check() of another id = %v; want PermissionDenied", err)
	}
	if err := peerid.Check(ctx, ""); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Check() of an empty id = %v; want PermissionDenied", err)
	}
}

func TestCheckRefusesACallWithoutACertificate(t *testing.T) {
	contexts := map[string]context.Context{"no call": t.Context(), "no certificate": with(t.Context(), nil)}
	for name, ctx := range contexts {
		for _, sender := range []string{"b", ""} {
			if err := peerid.Check(ctx, sender); status.Code(err) != codes.PermissionDenied {
				t.Errorf("Check(%q) with %s = %v; want PermissionDenied", sender, name, err)
			}
		}
	}
}
