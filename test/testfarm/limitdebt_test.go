package testfarm_test

import (
	"context"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/testfarm"
)

// limitedFarm returns a farm in which stolen is an ordinary member. limit sets a limit for bandwidth on victim.
func limitedFarm(t *testing.T, limit func(*peers.Config)) (f *testfarm.Farm, victim, stolen *testfarm.Node) {
	t.Helper()
	f, victim, stolen = withMember(t)
	limit(&victim.Config.Peers)
	victim.Restart()
	f.Settle()
	return f, victim, stolen
}

// wantDebtForgiven checks that limiter has a debt, and that the revocation of stolen ends it. At one byte a second, the debt
// does not end by itself.
func wantDebtForgiven(t *testing.T, f *testfarm.Farm, victim, stolen *testfarm.Node, limiter peers.Limiter) {
	t.Helper()
	if limiter.Spend(0) == 0 {
		t.Fatal("the limiter has no debt after the attack; want one")
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return victim.Admin().RevokeNode(ctx, stolen.ID())
	})
	f.Eventually("the end of the debt", func() bool { return limiter.Spend(0) == 0 })
}

// A node counts refused pieces against limits.download, and the member does not wait for the limit.
func TestPiecesOfARevokedMemberUseUpNoDownloadLimit(t *testing.T) {
	t.Parallel()
	f, victim, stolen := limitedFarm(t, func(c *peers.Config) { c.Download = 1 })
	attacked, junk := victim.Attacked(stolen.Steal()), make([]byte, 4*mib)
	for range 5 { // more than the burst of peers.MaxMessage
		if _, err := attacked.Transfer.Push(t.Context(), &transferpb.PushRequest{Node: stolen.ID(), Data: junk}); err != nil {
			t.Fatal(err)
		}
	}
	wantDebtForgiven(t, f, victim, stolen, victim.Network().Download)
}

// A node counts manifests against limits.upload, but does not wait for the limit before it sends them.
func TestQuestionsOfARevokedMemberUseUpNoUploadLimit(t *testing.T) {
	t.Parallel()
	f, victim, stolen := limitedFarm(t, func(c *peers.Config) { c.Upload = 1 })
	large := manifestOf(t, oci.MediaTypeOCIIndex, map[string]any{
		"manifests": []oci.Descriptor{}, "annotations": map[string]string{"a": strings.Repeat("a", 2*mib)},
	})
	if _, err := f.Hub.PutManifest("mallory/app", "latest", large.mediaType, large.raw); err != nil {
		t.Fatal(err)
	}

	attacked := victim.Attacked(stolen.Steal())
	for range 5 { // more than the burst of peers.MaxMessage
		r, err := attacked.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
			Kind: trackerpb.DocumentRequest_KIND_GET_MANIFEST, Upstream: oci.DockerHub, Repository: "mallory/app", Reference: large.digest.String(),
		})
		if err != nil || r.GetError() != nil {
			t.Fatal(err, r.GetError())
		}
	}
	wantDebtForgiven(t, f, victim, stolen, victim.Network().Upload)
}
