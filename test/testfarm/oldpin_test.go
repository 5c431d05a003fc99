package testfarm_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	"github.com/pullonce/pullonce/node"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// checkPins pins a tag without a digest, and then with the running one. It checks which digest a host gets after each pin.
func checkPins(t *testing.T, f *testfarm.Farm, tag, planted, running string, digestAtHost func() string) {
	t.Helper()
	for _, c := range []struct{ suffix, want string }{{"", planted}, {"@" + running, running}} {
		operate(t, f, imageapi.SetPin, web+":"+tag+c.suffix, imageapi.Request{})
		if got := digestAtHost(); got != c.want {
			t.Errorf("the tag after a pin of %s%s = %s; want %s", tag, c.suffix, got, c.want)
		}
	}
}

// A member can leave a tag's digest on trusted nodes that do not own the tag. Nobody renews it there.
func TestOnlyAPinWithoutADigestTakesTheOldAnswerOfAMember(t *testing.T) {
	t.Parallel()
	f := trusted(t, 5)
	operator, owner, token := f.Nodes[0], f.Nodes[1], newToken(t, f, 2)
	ordinary := func(c *node.Config) { c.Trust.Mode, c.Trust.Token = trust.Auto, token }
	host, stolen := f.Add(ordinary), f.Add(ordinary)
	f.Settle()
	tag := "stable"
	for i := 0; f.OwnerOfTag(oci.Repository{Upstream: oci.DockerHub, Path: web}, tag) != owner; i++ {
		tag = fmt.Sprint("stable", i)
	}
	if slices.Contains(operator.MustStatus().Trust.Trusted, stolen.ID()) {
		t.Fatal("the stolen node is trusted; want an ordinary member")
	}
	earlier := image(t, f, 9100, web, tag, 2048)
	attacked := operator.Attacked(stolen.Steal())
	f.Eventually("the answer to the member", func() bool {
		r, err := attacked.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
			Kind: trackerpb.DocumentRequest_KIND_RESOLVE_TAG, Upstream: oci.DockerHub, Repository: web, Reference: tag,
		})
		return err == nil && r.GetError() == nil
	})
	running := image(t, f, 9101, web, tag, 2048)
	digestAtHost := func() string {
		return host.Ask(t.Context(), "GET", web+"/manifests/"+tag, acceptAll...).Header.Get("Docker-Content-Digest")
	}
	if got := digestAtHost(); got != running.Digest.String() {
		t.Fatalf("the tag before the pin = %s; want %s", got, running.Digest)
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return operator.Admin().RevokeNode(ctx, stolen.ID())
	})
	stolen.Stop()
	owner.Stop() // it reboots

	checkPins(t, f, tag, earlier.Digest.String(), running.Digest.String(), digestAtHost)
}

// The tag has a bad digest for a moment, and only the member asks for it then. All trusted nodes run.
func TestOnlyAPinWithoutADigestTakesAWithdrawnDigestThatAMemberHasAskedFor(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	operator, owner, stolen := f.Nodes[0], f.Nodes[1], f.Nodes[2]
	withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
		return operator.Admin().SetTrusted(ctx, stolen.ID(), false)
	})
	tag := "stable"
	for i := 0; f.OwnerOfTag(oci.Repository{Upstream: oci.DockerHub, Path: web}, tag) != owner; i++ {
		tag = fmt.Sprint("stable", i)
	}
	digestAtHost := func() string {
		return owner.Ask(t.Context(), "GET", web+"/manifests/"+tag, acceptAll...).Header.Get("Docker-Content-Digest")
	}
	running := image(t, f, 9102, web, tag, 2048)
	if got := digestAtHost(); got != running.Digest.String() {
		t.Fatalf("the tag before the pin = %s; want %s", got, running.Digest)
	}
	withdrawn, attacked := image(t, f, 9103, web, tag, 2048), operator.Attacked(stolen.Steal())
	f.Eventually("the answer to the member", func() bool {
		r, err := attacked.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
			Kind: trackerpb.DocumentRequest_KIND_RESOLVE_TAG, Upstream: oci.DockerHub, Repository: web, Reference: tag,
		})
		return err == nil && r.GetDigest() == withdrawn.Digest.String()
	})
	if err := running.AddTo(f.Hub, web, tag); err != nil {
		t.Fatal(err)
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return operator.Admin().RevokeNode(ctx, stolen.ID())
	})
	stolen.Stop()

	checkPins(t, f, tag, withdrawn.Digest.String(), running.Digest.String(), digestAtHost)
}
