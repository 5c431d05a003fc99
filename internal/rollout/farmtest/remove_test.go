package farmtest

import (
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A runningImage is a public, multi-platform image that a container uses on the agent of a farm with three servers.
type runningImage struct {
	*testfarm.Farm
	t        *testing.T
	agent    *testfarm.Node
	index    oci.Image
	platform *images.Image
}

// startRunningImage pulls the image and reports its container. Docker reports the digest of the index, whereas Podman
// can report the digest of the platform's manifest.
func startRunningImage(t *testing.T, byPlatform bool) runningImage {
	f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
	platform := testfarm.PutImage(t, f, 13300, testfarm.Web, "platform", 2048)
	reported := testfarm.WebImageRef(platform)

	index := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{"manifests": []oci.Descriptor{{
		MediaType: platform.MediaType,
		Digest:    reported.Digest,
		Size:      int64(len(platform.Raw)),
	}}})
	_, err := f.Hub.PutManifest(testfarm.Web, "stable", index.MediaType, index.Raw)
	testfarm.NoError(t, err)

	r := runningImage{f, t, f.Nodes[3], reported.At(index.Digest), platform}
	if !byPlatform {
		reported = r.index
	}

	testfarm.NoError(t, testfarm.PullImage(t.Context(), r.agent, testfarm.Web, "stable"))
	testfarm.AttachP2pengine(t, f, r.agent).Change(func(report *p2pengineapi.Report) { report.Running[reported] = 1 })
	time.Sleep(2 * time.Minute)
	awaitHolders(t, f, reported.String(), len(f.Nodes))
	return r
}

func (r runningImage) makePrivate() {
	r.Hub.SetReaders(testfarm.Web, "alice")
	r.Hub.RevokeTokens()
}

func (r runningImage) remove() {
	r.t.Helper()
	out := testfarm.RunImageCommand(r.t, r.Farm, imageapi.Remove, r.index.String(), imageapi.Request{})
	if len(out.Failed) > 0 {
		r.t.Errorf("image rm failed on %+v; want it to succeed on all hosts", out.Failed)
	}
}

// wantRevoked checks that no host serves the image's manifests or its layer to an anonymous client.
func (r runningImage) wantRevoked(when string) {
	r.t.Helper()
	for _, n := range r.Nodes {
		for _, path := range []string{
			"/manifests/" + r.index.Digest.String(),
			"/manifests/" + r.platform.Digest.String(),
			"/blobs/" + r.platform.Layers[0].Digest.String(),
		} {
			got := testfarm.StatusOf(r.t, n, http.MethodGet, testfarm.Web+path, testfarm.AcceptAll...)
			if got != http.StatusUnauthorized {
				r.t.Errorf("%s, GET %.25s on %s = %d; want 401", when, path, n.Name(), got)
			}
		}
	}
}

func withRunningImage(t *testing.T, test func(r runningImage)) {
	for name, byPlatform := range map[string]bool{"index": false, "platform": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) { test(startRunningImage(t, byPlatform)) })
		})
	}
}

// Removing an image that has become private revokes it, even if a container still uses it (P6).
func TestRemoveRevokesRunningImage(t *testing.T) {
	withRunningImage(t, func(r runningImage) {
		r.makePrivate()
		r.remove()
		r.wantRevoked("after the removal")

		r.agent.Restart() // a node reports its containers when it starts
		time.Sleep(12 * time.Minute)
		r.wantRevoked("after another report")
	})
}

// The servers do not undo a removal by downloading the image for its container.
func TestRemoveStopsFetchingRunningImage(t *testing.T) {
	testsize.Heavy(t)
	withRunningImage(t, func(r runningImage) {
		r.Hub.Reset()
		r.remove()
		time.Sleep(5 * time.Minute)

		if got := r.Hub.Stats().BlobBytes; got != 0 {
			r.t.Errorf("the upstream sent %d bytes after the removal; want none", got)
		}
		if got := testfarm.RunImageCommand(r.t, r.Farm, imageapi.List, "", imageapi.Request{}).Images; len(got) > 0 {
			r.t.Errorf("images after the removal = %+v; want none", got)
		}
	})
}

// All hosts remove the image at the same time. If a server waited for its catalog replica, a pull could copy the image
// from that server to a host that has already removed it (P6).
func TestRemoveRevokesImageDuringPulls(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		r := startRunningImage(t, false)
		r.makePrivate()

		var pulls sync.WaitGroup
		for i := range 30 {
			pulls.Go(func() {
				time.Sleep(time.Duration(i+1) * 50 * time.Millisecond)
				_ = testfarm.PullImageOnce(t.Context(), r.Nodes[i%len(r.Nodes)], testfarm.Web, r.index.Digest.String())
			})
		}
		r.remove()
		pulls.Wait()

		r.wantRevoked("after the removal")
	})
}

// A server that has just returned takes part in a removal, although its catalog replica is outdated (P6).
func TestRemoveRevokesImageOnReturningServer(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		r := startRunningImage(t, false)
		returning := r.Others(r.Nodes[0], r.Nodes[0].Leader())[0]
		r.Kill(returning)
		r.makePrivate()
		time.Sleep(time.Minute)

		returning.Start()
		r.Settle()
		r.remove()
		r.wantRevoked("after the removal")
	})
}

// A host that was drained, and therefore received no call, removes the image when it returns (P6).
func TestRemoveRevokesImageOnDrainedHost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		image := testfarm.PutImage(t, f, 13310, testfarm.Web, "stable", 2048)
		r := runningImage{f, t, f.Agents()[0], testfarm.WebImageRef(image), image}
		for _, n := range f.Nodes {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
		}

		_, err := r.agent.Admin().DrainNode(t.Context(), r.agent.ID(), false)
		testfarm.NoError(t, err)
		f.Eventually("the agent to finish draining", func() bool {
			d, err := r.agent.Admin().DrainProgress(t.Context(), r.agent.ID(), adminapi.DefaultQueryTimeout)
			return err == nil && d.Drained
		})
		r.agent.Stop()
		time.Sleep(time.Minute)

		r.makePrivate()
		r.remove()
		time.Sleep(time.Minute)
		r.agent.Start()
		f.Settle()
		time.Sleep(3 * time.Second)

		r.wantRevoked("after the host returned")
		if got := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).Images; len(got) > 0 {
			t.Errorf("images after the host returned = %+v; want none", got)
		}
	})
}

// A host applies every removal that it has missed, including those that no longer fit in the plan (P6).
func TestRemoveRevokesImageAfterLongAbsence(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		image := testfarm.PutImage(t, f, 13320, testfarm.Web, "stable", 2048)
		r := runningImage{f, t, f.Agents()[0], testfarm.WebImageRef(image), image}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), r.agent, testfarm.Web, "stable"))
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable"))

		// Each removal of this image takes more than 7 kB, so 20 of them fill the plan or one page of the log.
		large := testfarm.PutImage(t, f, 13321, testfarm.Web, "large", slices.Repeat([]int64{2048}, 100)...)
		testfarm.StatusOf(t, f.Nodes[0], http.MethodGet, testfarm.Web+"/manifests/large", testfarm.AcceptAll...)
		name := testfarm.WebImageRef(large).String()
		fillPlan := func() {
			for range 20 {
				testfarm.RunImageCommand(t, f, imageapi.Remove, name, imageapi.Request{})
			}
		}

		r.agent.Stop()
		time.Sleep(time.Minute)
		r.makePrivate()
		fillPlan()
		testfarm.RunImageCommand(t, f, imageapi.Remove, r.index.String(), imageapi.Request{})
		fillPlan()

		time.Sleep(time.Minute)
		r.agent.Start()
		f.Settle()
		time.Sleep(3 * time.Second)
		r.wantRevoked("after the host returned")
	})
}
