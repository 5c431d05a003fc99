package testfarm_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/adminapi"
	"github.com/pullonce/pullonce/internal/testfarm"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// limitedFarm returns a farm of three nodes. limit sets a limit for bandwidth on victim, and stolen is an ordinary member.
func limitedFarm(t *testing.T, limit func(*peers.Config)) (f *testfarm.Farm, victim, other, stolen *testfarm.Node) {
	t.Helper()
	f = trusted(t, 3)
	victim, other, stolen = f.Nodes[0], f.Nodes[1], f.Nodes[2]
	withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
		return victim.Admin().SetTrusted(ctx, stolen.ID(), false)
	})
	limit(&victim.Config.Peers)
	victim.Restart()
	f.Settle()
	return f, victim, other, stolen
}

// A node counts refused pieces against limits.download, and the member does not wait for the limit.
func TestPiecesOfARevokedMemberUseUpNoDownloadLimit(t *testing.T) {
	t.Parallel()
	const pushes = 100
	f, victim, holder, stolen := limitedFarm(t, func(c *peers.Config) { c.Download = mib })
	layer := image(t, f, 9110, web, "stable", 2*mib).Layers[0]
	pullAt(t, web, layer.Digest, holder)
	if f.Owner(oci.MustDigest(layer.Digest.String())) == victim { // it has the layer now
		for seed := uint64(9111); f.Owner(oci.MustDigest(layer.Digest.String())) != holder; seed++ {
			layer = image(t, f, seed, web, "stable", 2*mib).Layers[0]
		}
		pullAt(t, web, layer.Digest, holder)
	}

	attacked, junk := victim.Attacked(stolen.Steal()), make([]byte, 4*mib)
	for range pushes {
		if _, err := attacked.Transfer.Push(t.Context(), &transferpb.PushRequest{Node: stolen.ID(), Data: junk}); err != nil {
			t.Fatal(err)
		}
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return victim.Admin().RevokeNode(ctx, stolen.ID())
	})
	stolen.Stop()

	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
	defer cancel()
	if err := victim.Pull(ctx, web, layer.Digest); err != nil {
		t.Errorf("a pull of 2 MiB at 1 MiB/s after the revocation = %v; want the layer", err)
	}
}

// A node counts manifests against limits.upload, but does not wait for the limit before it sends them.
func TestQuestionsOfARevokedMemberUseUpNoUploadLimit(t *testing.T) {
	t.Parallel()
	const questions = 200
	f, victim, host, stolen := limitedFarm(t, func(c *peers.Config) { c.Upload = mib })
	layer := image(t, f, 9130, web, "stable", 2*mib).Layers[0]
	for seed := uint64(9131); f.Owner(oci.MustDigest(layer.Digest.String())) != victim; seed++ {
		layer = image(t, f, seed, web, "stable", 2*mib).Layers[0]
	}
	pullAt(t, web, layer.Digest, victim)
	large := manifestOf(t, oci.MediaTypeOCIIndex, map[string]any{
		"manifests": []oci.Descriptor{}, "annotations": map[string]string{"a": strings.Repeat("a", 2*mib)},
	})
	if _, err := f.Hub.PutManifest("mallory/app", "latest", large.mediaType, large.raw); err != nil {
		t.Fatal(err)
	}

	attacked := victim.Attacked(stolen.Steal())
	for range questions {
		r, err := attacked.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
			Kind: trackerpb.DocumentRequest_KIND_GET_MANIFEST, Upstream: oci.DockerHub, Repository: "mallory/app", Reference: large.digest.String(),
		})
		if err != nil || r.GetError() != nil {
			t.Fatal(err, r.GetError())
		}
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return victim.Admin().RevokeNode(ctx, stolen.ID())
	})
	stolen.Stop()

	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
	defer cancel()
	if err := host.Pull(ctx, web, layer.Digest); err != nil {
		t.Errorf("a pull of 2 MiB at 1 MiB/s after the revocation = %v; want the layer", err)
	}
}
