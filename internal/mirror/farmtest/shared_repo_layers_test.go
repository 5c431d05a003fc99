package farmtest

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// startSharingFarm starts a server and two agents that have upstream credentials and share SecretRepo.
func startSharingFarm(t *testing.T) *testfarm.Farm {
	t.Helper()
	configure := func(c *node.Config) {
		u := c.Mirror.Upstreams[oci.DockerHub]
		u.TagTTL = time.Millisecond
		u.Client.Username = testfarm.FarmUser
		u.Client.Password = "f-pass"
		c.Mirror.Upstreams[oci.DockerHub] = u
		share(t, c, "team/*")
	}

	f := testfarm.Start(t,
		testfarm.Options{Servers: 1, Agents: 2, Change: func(_ int, c *node.Config) { configure(c) }, Hub: hub.Config{
			Users:   map[string]string{"alice": "a-pass", testfarm.FarmUser: "f-pass"},
			Private: map[string][]string{testfarm.SecretRepo: {"alice", testfarm.FarmUser}},
		}})
	return f
}

// During an outage, all nodes can serve layers that an agent downloaded, even though they do not trust agents to report
// which repository contains a layer.
func TestLayersDownloadedByAgentServedDuringOutage(t *testing.T) {
	t.Parallel()
	for _, repo := range []string{"library/app", testfarm.SecretRepo} {
		t.Run(repo, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startSharingFarm(t)
				server := f.Nodes[0]
				agent := f.Nodes[2]

				var pulled *images.Image
				ownsLayer := func(l images.Blob) bool { return f.Owner(oci.MustDigest(l.Digest.String())) == agent }
				for seed := uint64(6110); pulled == nil || !slices.ContainsFunc(pulled.Layers, ownsLayer); seed++ {
					pulled = testfarm.PutImage(t, f, seed, repo, "latest", mib, mib, mib, 3000)
				}

				if err := testfarm.PullImage(t.Context(), agent, repo, "latest"); err != nil {
					t.Fatalf("pull at an agent = %v; want nil", err)
				}

				server.Restart()
				f.Settle()
				f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
				for i, n := range f.Nodes {
					if err := testfarm.PullImage(t.Context(), n, repo, "latest"); err != nil {
						t.Errorf("pull at node %d while the upstream is down = %v; want nil", i, err)
					}
				}
			})
		})
	}
}

// Layers that a user can read but the farm's credentials cannot must stay private, even in a shared repository.
func TestSharedRepoHidesLayersThatFarmCannotRead(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startSharingFarm(t)
		testfarm.PutImage(t, f, 6101, testfarm.SecretRepo, "latest", 3000)
		for i, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, testfarm.SecretRepo, "latest"); err != nil {
				t.Fatalf("pull at node %d = %v; want nil", i, err)
			}
		}

		f.Hub.SetReaders(testfarm.SecretRepo, "alice")
		f.Hub.RevokeTokens()
		for _, l := range testfarm.PutImage(t, f, 6102, testfarm.SecretRepo, "next", mib, mib, mib).Layers {
			path := testfarm.SecretRepo + "/blobs/" + l.Digest.String()
			r := f.Nodes[2].Request(t.Context(), http.MethodGet, path,
				testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
			if r.Status != http.StatusOK {
				t.Fatalf("GET of the layer as alice = %d; want 200", r.Status)
			}

			for i, n := range f.Nodes {
				for _, header := range [][]string{nil, {"Range", "bytes=5-20"}} {
					r := n.Request(t.Context(), http.MethodGet, path, header...)
					if r.Status != http.StatusUnauthorized {
						t.Errorf("anonymous GET at node %d with %q = %d; want 401", i, header, r.Status)
					}
				}
			}
		}
	})
}
