package farmtest

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	hostedpkg "github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestGarbageCollectionOnFollowerAppliesRetention(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, func(_ int, c *node.Config) {
			all, err := auth.ParsePattern("*")
			testfarm.NoError(t, err)
			c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*", KeepTags: 1, KeepDigests: 1}}
		})
		follower := f.Others(f.Nodes[0].Leader())[0]
		h := testfarm.HostedAt(t, follower, "retained/app")
		old := h.PushImage("old", 3900, 2048)
		time.Sleep(time.Second)
		latest := h.PushImage("latest", 3901, 2048)

		for _, dryRun := range []bool{true, false} {
			h.Want(http.StatusOK, http.MethodHead, "/manifests/old", nil)
			got := testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.GarbageReport, error) {
				return follower.Admin().CollectGarbage(ctx, dryRun)
			}).Retention

			decided := func(tag, digest string, remove bool) bool {
				return slices.ContainsFunc(got.Decisions, func(d imageapi.Decision) bool {
					return d.Name.Tag == tag && d.Name.Digest.String() == digest && d.Remove == remove && d.Reason != ""
				})
			}
			if got.Tags != 1 || got.Manifests != 1 || got.Kept == 0 ||
				!decided("old", old.Digest.String(), true) || !decided("latest", latest.Digest.String(), false) {
				t.Errorf("dry run %v: retention = %+v; want old removed and latest kept, with reasons", dryRun, got)
			}
		}

		h.Want(http.StatusNotFound, http.MethodHead, "/manifests/old", nil)
		testfarm.NoError(t, h.Pull("latest"))
	})
}

// firstSwarmEvent subscribes to the dashboard events on n's admin socket, and returns the first report of each host's
// download progress for the named image.
func firstSwarmEvent(t *testing.T, n *testfarm.Node, name string) imageapi.Swarm {
	t.Helper()
	return firstEvent[imageapi.Swarm](t, n, "unix", n.Config.AdminSocket, "image="+url.QueryEscape(name), "swarm")
}

func TestDashboardShowsProgressOnAllHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		i := testfarm.PutImage(t, f, 3902, testfarm.Web, "stable", 2*mib, 4096)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), server, testfarm.Web, "stable"))

		puller := f.AddAgent(nil)
		f.Settle()
		testfarm.NoError(t, testfarm.PullImage(t.Context(), puller, testfarm.Web, "stable"))
		awaitHolders(t, f, testfarm.WebStable, 2)
		idle := f.AddAgent(nil)
		f.Settle()
		size := i.Config.Size + i.Layers[0].Size + i.Layers[1].Size

		swarm := firstSwarmEvent(t, server, "docker.io/"+testfarm.WebStable+"@"+i.Digest.String())
		if len(swarm.Hosts) != 3 || len(swarm.Layers) != 3 {
			t.Fatalf("progress report = %+v; want 3 hosts and 3 blobs (the config and 2 layers)", swarm)
		}

		want := map[string]int64{server.ID(): size, puller.ID(): size, idle.ID(): 0}
		for _, h := range swarm.Hosts {
			var stored int64
			for _, layer := range h.Layers {
				stored += layer.Bytes
			}
			if h.Error != "" || len(h.Layers) != 3 || stored != want[h.ID] {
				t.Errorf("host's progress = %+v; want 3 blobs with %d bytes stored in total", h, want[h.ID])
			}
			if h.ID == puller.ID() && (h.FromPeers[server.ID()] < 2*mib || h.FromUpstream != 0) {
				t.Errorf("pulling agent's progress = %+v; want data from server %s and none from the upstream",
					h, server.ID())
			}
		}
	})
}
