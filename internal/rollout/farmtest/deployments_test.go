package farmtest

import (
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// deploymentPage holds the verdicts of the dashboard's Deployment page.
type deploymentPage struct {
	Ready      int      `json:"ready"`
	Counted    int      `json:"counted"`
	Unrecorded []string `json:"unrecorded"`
}

// openDeployment waits until the dashboard's cached data has expired, and returns n's page for the image.
func openDeployment(t *testing.T, n *testfarm.Node, image string) deploymentPage {
	t.Helper()
	time.Sleep(30 * time.Second)
	return firstEvent[deploymentPage](t, n, "unix", n.Config.AdminSocket, "image="+url.QueryEscape(image), "swarm")
}

// latestDeployment is like openDeployment, but returns the latest deployment and the page for its first image.
func latestDeployment(t *testing.T, n *testfarm.Node) (audit.Event, deploymentPage) {
	t.Helper()
	time.Sleep(30 * time.Second)
	page := firstEvent[struct {
		Selected audit.Event
		Swarms   []deploymentPage
	}](t, n, "unix", n.Config.AdminSocket, "deployment=latest", "deployments")
	if len(page.Swarms) == 0 {
		t.Fatalf("%s shows no progress for the deployment %+v", n.Name(), page.Selected)
	}
	return page.Selected, page.Swarms[0]
}

func wantReadyOnPages(t *testing.T, f *testfarm.Farm, image oci.Image, ready, counted int) {
	t.Helper()
	for _, n := range f.Nodes {
		e, page := latestDeployment(t, n)
		if e.Images[0].Digest != image.Digest || page.Ready != ready || page.Counted != counted {
			t.Errorf("%s shows %v on %d of %d hosts; want %v on %d of %d",
				n.Name(), e.Images, page.Ready, page.Counted, image, ready, counted)
		}
		if isServer := n == f.Nodes[0]; (e.Actor != audit.Actor{}) != isServer {
			t.Errorf("%s shows the actor %+v; want one only on the server", n.Name(), e.Actor)
		}
	}
}

// wantProgressOnPages checks that both p2pctl warm and the dashboard report these numbers of hosts.
func wantProgressOnPages(t *testing.T, f *testfarm.Farm, image oci.Image, q imageapi.Request, ready, counted int) {
	t.Helper()
	wantReadyOnPages(t, f, image, ready, counted)
	r := testfarm.RunImageCommand(t, f, imageapi.Progress, image.String(), q)
	if r.Ready() != ready || len(r.Hosts) != counted {
		t.Errorf("progress = %+v; want %d of %d hosts ready", r.Hosts, ready, counted)
	}
}

func TestDashboardReadinessIncludesEngines(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		image := testfarm.WebImageRef(testfarm.PutImage(t, f, 3920, testfarm.Web, "stable", 2048))
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		wantReadyOnPages(t, f, image, 2, 2)

		good := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		q := imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true}
		if testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q).Started {
			t.Fatal("the warm-up started, although one host has no p2pengine")
		}
		wantReadyOnPages(t, f, image, 0, 2)

		good.Set(image, p2pengineapi.ImageState{Present: true})
		testfarm.AttachP2pengine(t, f, f.Nodes[1]).Set(image, p2pengineapi.ImageState{Error: "not enough space"})
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)
		wantProgressOnPages(t, f, image, q, 1, 2)

		time.Sleep(time.Hour) // after the warm-up has expired, only the caches count
		wantReadyOnPages(t, f, image, 2, 2)
	})
}

// A failed deployment with --pin deletes its warm-up job.
func TestDashboardReadinessAfterFailedPin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		image := testfarm.WebImageRef(testfarm.PutImage(t, f, 3921, testfarm.Web, "stable", 2048))
		testfarm.AttachP2pengine(t, f, f.Nodes[0]).Set(image, p2pengineapi.ImageState{Error: "not enough space"})
		q := imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true, Hold: true}
		q.Deployment.Key = "key"
		started := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)
		awaitHolders(t, f, image.String(), 1)

		testfarm.RunImageCommand(t, f, imageapi.ReleaseHolds, started.Images[0].Name.String(), imageapi.Request{})
		wantReadyOnPages(t, f, image, 0, 1)
	})
}

func TestDashboardReadinessOfHostsAndPlatforms(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		platforms := stableIndex(t, f, 3922, "amd64", "arm64", "s390x")
		q := imageapi.Request{TTLSeconds: testfarm.Hour, Hosts: "role=agent"}
		image := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q).Images[0].Name.ByDigest()
		wantProgressOnPages(t, f, image, q, 2, 2)

		testfarm.NoError(t, f.Hub.DeleteBlob(testfarm.Web, platforms[2].Layers[0].Digest))
		q.Platforms = []string{"linux/s390x"}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)
		wantProgressOnPages(t, f, image, q, 0, 2)
	})
}

// Pushes and replication leave no transfer records, but downloads do.
func TestDashboardFiguresOfHostedImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Agents: 2})
		pusher, puller := f.Nodes[4], f.Nodes[5]
		app := testfarm.HostedAt(t, pusher, "team/app")
		image := app.Name + "@" + app.PushImage("1", 3925, mib, mib, mib).Digest.String()
		testfarm.WarmAll(t, f, image, testfarm.Hour)
		image = testfarm.RunImageCommand(t, f, imageapi.Inspect, image, imageapi.Request{}).Images[0].Name.String()
		if got := openDeployment(t, f.Nodes[0], image).Unrecorded; got != nil {
			t.Errorf("hosts without transfer records = %v; want none", got)
		}

		puller.Restart()
		f.Settle()
		if got := openDeployment(t, f.Nodes[0], image).Unrecorded; !slices.Equal(got, []string{puller.ID()}) {
			t.Errorf("hosts without transfer records = %v; want the restarted host %s", got, puller.ID())
		}
	})
}

func TestDashboardFiguresOfImportedImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		online := testfarm.RolloutFarm(t, 1)
		image := testfarm.WebImageRef(testfarm.PutImage(t, online, 3926, testfarm.Web, "stable", mib, mib, mib))
		archive, _ := testfarm.ExportFrom(t, online, imageapi.Export{Images: []string{testfarm.WebStable}})

		site := testfarm.Start(t, testfarm.Options{Servers: 4})
		testfarm.ImportInto(t, site, archive, imageapi.Import{})
		testfarm.WarmAll(t, site, testfarm.WebStable, testfarm.Hour)
		if got := openDeployment(t, site.Nodes[0], image.String()).Unrecorded; got != nil {
			t.Errorf("hosts without transfer records = %v; want none", got)
		}
	})
}

// The leader checks an unusable version of a kept tag again on each poll.
func TestDashboardIgnoresKeepRulePolls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.PutImage(t, f, 3927, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetKeep, testfarm.WebStable, imageapi.Request{})
		stableIndex(t, f, 3928, "s390x")

		deployed := testfarm.WebImageRef(testfarm.PutImage(t, f, 3929, testfarm.Web, "other", 2048))
		testfarm.WarmAll(t, f, deployed.String(), testfarm.Hour)
		time.Sleep(5 * time.Minute)

		if e, _ := latestDeployment(t, f.Nodes[0]); !slices.Equal(e.Images, []oci.Image{deployed}) {
			t.Errorf("latest deployment = %v; want %v", e.Images, deployed)
		}
	})
}
