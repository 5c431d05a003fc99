package farmtest

import (
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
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

// A slow owner leaves its download to a host in its own zone, so that no other zone receives the layer (P11).
func TestSlowOwnerHandsOverWithinZone(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 8 * mib, 20 * testfarm.Mbit
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 7, Seed: 3, Change: func(i int, c *node.Config) {
			c.Zone = []string{"a", "b"}[i%2]
		}})
		image := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "new", size)
		d := oci.MustDigest(image.Layers[0].Digest.String())
		owner := f.Owner(d)
		isRemote := func(n *testfarm.Node) bool { return slices.Index(f.Nodes, n)%2 != slices.Index(f.Nodes, owner)%2 }
		if !isRemote(f.Successor(d)) {
			t.Fatal("the owner and its successor share a zone; want a seed that separates them")
		}
		owner.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate})

		pull := func(n *testfarm.Node) error { return testfarm.PullImageOnce(t.Context(), n, testfarm.AppRepo, "new") }
		took := testfarm.StartPulls(t, pull, slices.DeleteFunc(f.Others(owner), isRemote)...)()

		testfarm.WantWithin(t, "the pulls", took, time.Second)
		testfarm.WantCopies(t, f, image, 1.01)
		var crossing int64
		for _, n := range f.Nodes {
			crossing += n.Transfer().CrossZoneBytes
		}
		if crossing > 0 {
			t.Errorf("%d bytes were sent between the zones; want 0", crossing)
		}
	})
}

// Padding counts towards a node's rate limits, whether the caller or a third node receives it (P10).
func TestProbeObeysRateLimits(t *testing.T) {
	const limit, padding = 100 << 10, 256 << 10
	for name, c := range map[string]struct {
		upload, download int64
		hasTarget        bool
	}{
		"upload":               {limit, 0, false},
		"upload to target":     {limit, 0, true},
		"download from target": {0, limit, true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
				limited := f.AddAgent(func(cfg *node.Config) {
					cfg.Peers.Upload = c.upload
					cfg.Peers.Download = c.download
				})
				f.Settle()
				q := &transferpb.ProbeRequest{WantsPadding: true}
				if c.hasTarget {
					q = &transferpb.ProbeRequest{Target: f.Nodes[0].ID()}
				}

				client := limited.DialAs(f.Nodes[1].Steal()).Transfer
				began := time.Now()
				moved := 0
				for range 2 * peers.MaxMessage / padding {
					if _, err := client.Probe(t.Context(), q); err == nil {
						moved += padding
					}
				}

				allowed := peers.MaxMessage + padding + int(time.Since(began).Seconds()*limit)
				if moved == 0 || moved > allowed {
					t.Errorf("probes transferred %d bytes; want %d to %d", moved, padding, allowed)
				}
			})
		})
	}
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
