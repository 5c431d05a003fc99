package farmtest

import (
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Three nodes pull an image, and the upstream resets all blob requests after it has sent the config. The number of
// retries must stay bounded (P17).
func TestPrefetchLimitsRetriesAfterConnectionResets(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const maxRequests = 300

		f := startDistantFarm(t, testfarm.Options{Servers: 1, Agents: 2})
		image := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{3 * kB}, 14)...)
		for _, n := range f.Nodes {
			testfarm.WantManifest(t, n, testfarm.AppRepo, image)
		}
		testfarm.PullAt(t, testfarm.AppRepo, image.Config.Digest, f.Nodes...)

		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Reset})
		wait := testfarm.StartPulls(t, func(n *testfarm.Node) error {
			if _, err := pullLayers(t, n, image.Layers[:3]); err == nil {
				t.Errorf("pull at %s succeeded while the upstream resets connections; want an error", n.Name())
			}
			return nil
		}, f.Nodes...)
		wait()
		time.Sleep(20 * time.Second)

		if got := f.Hub.Stats().Faulted; got == 0 || got > maxRequests {
			t.Errorf("the upstream received %d requests; want 1 to %d", got, maxRequests)
		}
	})
}
