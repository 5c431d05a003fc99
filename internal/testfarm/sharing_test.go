package testfarm_test

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/internal/testfarm"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/trust"
)

// sharingFarm starts a trusted node and two ordinary members. All have the farm's credential, and share secretRepo.
func sharingFarm(t *testing.T) *testfarm.Farm {
	t.Helper()
	configure := func(c *node.Config) {
		u := c.Mirror.Upstreams[oci.DockerHub]
		u.TagTTL, u.Client.Username, u.Client.Password = time.Millisecond, farmUser, "f-pass"
		c.Mirror.Upstreams[oci.DockerHub], c.Trust.Mode = u, trust.Auto
		share(t, c, "team/*")
	}
	f := testfarm.Start(t, testfarm.Options{Nodes: 1, Change: func(_ int, c *node.Config) { configure(c) }, Hub: hub.Config{
		Users: map[string]string{"alice": "a-pass", farmUser: "f-pass"}, Private: map[string][]string{secretRepo: {"alice", farmUser}},
	}})
	invitation, err := f.Nodes[0].InitFarm(t.Context(), 1)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		f.Add(func(c *node.Config) { configure(c); c.Trust.Token = invitation.Token })
	}
	f.Settle()
	for _, n := range f.Nodes {
		f.Eventually("one trusted node", func() bool { return slices.Equal(n.MustStatus().Trust.Trusted, []string{f.Nodes[0].ID()}) })
	}
	return f
}

// Two members pull first. After the pull of only one, no trusted node may know that the repository has a layer (ADR 19).
func TestOrdinaryMembersPullASharedImageAlsoWithoutTheUpstream(t *testing.T) {
	t.Parallel()
	f := sharingFarm(t)
	image(t, f, 6100, secretRepo, "latest", mib, mib, mib, 3000)
	for _, n := range f.Nodes[1:] {
		if err := pullImage(t.Context(), n, secretRepo, "latest"); err != nil {
			t.Fatalf("pull at an ordinary member = %v; want nil", err)
		}
	}
	f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
	for i, n := range f.Nodes {
		if err := pullImage(t.Context(), n, secretRepo, "latest"); err != nil {
			t.Errorf("pull at node %d while the upstream is down = %v; want nil", i, err)
		}
	}
}

func TestLayersThatTheFarmCannotReadAreNotShared(t *testing.T) {
	t.Parallel()
	f := sharingFarm(t)
	image(t, f, 6101, secretRepo, "latest", 3000)
	for i, n := range f.Nodes {
		if err := pullImage(t.Context(), n, secretRepo, "latest"); err != nil {
			t.Fatalf("pull at node %d = %v; want nil", i, err)
		}
	}
	f.Hub.SetReaders(secretRepo, "alice")
	f.Hub.RevokeTokens()
	for _, l := range image(t, f, 6102, secretRepo, "next", mib, mib, mib).Layers {
		path := secretRepo + "/blobs/" + l.Digest.String()
		if r := f.Nodes[2].Ask(t.Context(), http.MethodGet, path, bearer(t, f.Hub, "alice", secretRepo)...); r.Status != http.StatusOK {
			t.Fatalf("GET of alice = %d; want 200", r.Status)
		}
		for i, n := range f.Nodes {
			for _, header := range [][]string{nil, {"Range", "bytes=5-20"}} {
				if r := n.Ask(t.Context(), http.MethodGet, path, header...); r.Status != http.StatusUnauthorized {
					t.Errorf("anonymous GET at node %d with %q = %d; want 401", i, header, r.Status)
				}
			}
		}
	}
}
