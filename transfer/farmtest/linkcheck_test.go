package farmtest

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A slow owner leaves its download to a fast host. However many hosts are slow, the upstream sends one copy (P1, P3).
func TestSlowHostsLeaveDownloadToFastHost(t *testing.T) {
	t.Parallel()
	const size, rate = 4 * mib, 20 * testfarm.Mbit
	onSlowLink := testfarm.TimeFor(size, rate)
	for name, c := range map[string]struct {
		slowHosts int // starting with the owner and its successor
		limit     time.Duration
	}{
		"owner":               {1, time.Second},
		"owner and successor": {2, 2*onSlowLink + time.Second},
		"all hosts":           {8, 2*onSlowLink + time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 7})
				image := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "new", size)
				d := oci.MustDigest(image.Layers[0].Digest.String())
				nodes := append([]*testfarm.Node{f.Owner(d), f.Successor(d)}, f.Others(f.Owner(d), f.Successor(d))...)
				for _, n := range nodes[:c.slowHosts] {
					n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate})
				}

				testfarm.WantWithin(t, "the pull", pullOneCopy(t, f, f.LastOwner(d), image), c.limit)
			})
		})
	}
}

// A slow host still downloads a blob if no other host can reach the upstream.
func TestSlowHostDownloadsIfNoOtherCan(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 4 * mib, 20 * testfarm.Mbit
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		for range 3 {
			f.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		}
		f.Settle()
		f.Nodes[0].Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate})

		took := pullOneCopy(t, f, f.Nodes[1], testfarm.PutImage(t, f, 1, testfarm.AppRepo, "new", size))
		testfarm.WantWithin(t, "the pull", took, 2*testfarm.TimeFor(size, rate)+time.Second)
	})
}

// pullOneCopy times a pull of the tag "new" on n, and checks that the upstream sends the image's first layer once.
func pullOneCopy(t *testing.T, f *testfarm.Farm, n *testfarm.Node, image *images.Image) time.Duration {
	t.Helper()
	began := time.Now()
	testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), n, testfarm.AppRepo, "new"))
	took := time.Since(began)

	if sent := testfarm.UpstreamBytes(f, image.Layers[0].Digest); sent != image.Layers[0].Size {
		t.Errorf("upstream sent %d bytes; want one copy of %d", sent, image.Layers[0].Size)
	}
	return took
}
