package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

const distantRoundTrip = 200 * time.Millisecond

// startDistantFarm starts a farm with a high-latency upstream and waits for its upstream connections to close.
func startDistantFarm(t *testing.T, o testfarm.Options) *testfarm.Farm {
	f := testfarm.Start(t, o)
	f.HubHost.SetNetworkLink(simnet.NetworkLink{Delay: distantRoundTrip / 2})
	time.Sleep(2 * time.Minute)
	f.Hub.Reset()
	return f
}

// pullLayers requests the layers of an image three at a time, as an engine does. It returns the duration of the
// slowest request and the first error.
func pullLayers(t *testing.T, n *testfarm.Node, layers []images.Blob) (longest time.Duration, err error) {
	took := make([]time.Duration, len(layers))
	var group errgroup.Group
	group.SetLimit(3)
	for i, layer := range layers {
		group.Go(func() error {
			start := time.Now()
			defer func() { took[i] = time.Since(start) }()
			return n.Pull(t.Context(), testfarm.AppRepo, layer.Digest)
		})
	}

	err = group.Wait()
	return slices.Max(took), err
}

// The first pull from a high-latency upstream takes few round trips and downloads each blob once (P1, P17).
func TestPullFromDistantUpstreamNeedsFewRoundTrips(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const large, small, maxRoundTrips = 300 * kB, 5 * kB, 28
		f := startDistantFarm(t, testfarm.Options{Servers: 3, Agents: 5})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "amd64",
			large, small, small, large, small, small, small, large, small, small, large, small, small, small)
		index, err := images.Index(i)
		testfarm.NoError(t, err)
		testfarm.NoError(t, index.AddTo(f.Hub, testfarm.AppRepo, "1"))

		n := f.Agents()[0]
		start := time.Now()
		testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")
		testfarm.WantManifest(t, n, testfarm.AppRepo, i)
		if got := f.Hub.Stats(); got.TokenRequests != 1 || got.ManifestGets != 2 {
			t.Errorf("resolving the image took %d tokens and %d manifest downloads; want 1 and 2",
				got.TokenRequests, got.ManifestGets)
		}

		testfarm.NoError(t, n.Pull(t.Context(), testfarm.AppRepo, i.Config.Digest))
		_, err = pullLayers(t, n, i.Layers)
		testfarm.NoError(t, err)
		if got := int(time.Since(start) / distantRoundTrip); got > maxRoundTrips {
			t.Errorf("the pull took %d round trips; want at most %d", got, maxRoundTrips)
		}
		testfarm.WantCopies(t, f, i, 1)
	})
}

// Agents are not trusted, so while an agent downloads a blob, the farm sends one HEAD request to verify that the
// repository contains it. A download by a server needs no such request (P17).
func TestBlobVerifiedWithHeadOnlyIfAgentDownloadsIt(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server := f.Nodes[0]
		agent := f.Nodes[1]

		for owner, want := range map[*testfarm.Node]int64{server: 0, agent: 1} {
			layer := testfarm.BytesOwnedBy(f, owner, 1, 100*kB)
			d := testfarm.Sum256(layer)
			r := putRelease(t, f, testfarm.AppRepo, layer)
			testfarm.GetManifest(t, agent, r.repo+"/manifests/"+r.manifest.Digest.String())
			testfarm.SlowDown(f, d, 50*kB)

			wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), agent)
			time.Sleep(500 * time.Millisecond)
			during := f.Hub.Stats().Blobs[d.String()].Heads
			wait()
			if total := f.Hub.Stats().Blobs[d.String()].Heads; during != want || total != want {
				t.Errorf("HEAD requests for a blob owned by %s = %d during the download and %d in total; want %d",
					owner.Name(), during, total, want)
			}
		}
	})
}

// A public manifest that lists a private layer must not expose it, even if an agent owns the layer (P6).
func TestPrivateLayerOnAgentNotExposedByPublicManifest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		secret := testfarm.PutData(m.T, m.Farm, testfarm.SecretRepo, testfarm.BytesOwnedBy(m.Farm, m.Agent, 1, kB))
		m.Want(http.StatusOK, "alice", "blobs/"+secret.String(), m.Agent)

		r := putRelease(m.T, m.Farm, testfarm.AppRepo, []byte("public"))
		layers := []oci.Descriptor{r.blobs[1], {MediaType: "a/b", Digest: secret, Size: kB}}
		r.manifest = testfarm.ManifestOf(m.T, oci.MediaTypeOCIManifest,
			map[string]any{"config": r.blobs[0], "layers": layers})
		r.makeLatest(m.T, m.Farm)
		m.HubHost.SetNetworkLink(simnet.NetworkLink{Delay: distantRoundTrip / 2})

		wantHidden := func(when string) {
			got := m.Server.Request(m.T.Context(), http.MethodGet, r.repo+"/blobs/"+secret.String())
			if got.Status != http.StatusNotFound {
				m.T.Errorf("GET of the private layer %s = %d; want 404", when, got.Status)
			}
		}
		testfarm.GetManifest(m.T, m.Server, r.repo+"/manifests/latest")
		wantHidden("after pulling the manifest")

		pullAll(m.T, r, m.Server)
		wantHidden("after pulling the other layers")
	})
}

func TestPrefetchOfSmallLayersDependsOnClientRequests(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		prefetch, hasConfig bool
		rangeHeader         []string
		early, late         int // layers prefetched before and after the requested layer's first piece arrives
	}{
		"config pulled":     {prefetch: true, hasConfig: true, early: 16, late: 16},
		"config not pulled": {prefetch: true, late: 16},
		"range request":     {prefetch: true, hasConfig: true, rangeHeader: []string{"Range", "bytes=10-19"}},
		"disabled":          {hasConfig: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, cfg *node.Config) {
					cfg.Mirror.Prefetch = c.prefetch
				}})
				sizes := append([]int64{200 * kB}, slices.Repeat([]int64{3 * kB}, 18)...)
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", sizes...)
				n := f.Nodes[0]
				first := i.Layers[0].Digest.String()
				rest := &images.Image{Layers: i.Layers[1:]}
				testfarm.SlowDown(f, oci.MustDigest(first), 40*kB) // marks the upstream as slow

				testfarm.WantManifest(t, n, testfarm.AppRepo, i)
				if c.hasConfig {
					testfarm.NoError(t, n.Pull(t.Context(), testfarm.AppRepo, i.Config.Digest))
				}
				wantStartedAtMost(t, f, rest, 0)

				wait := testfarm.StartPulls(t, func(n *testfarm.Node) error {
					return n.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/blobs/"+first,
						c.rangeHeader...).Err
				}, n)
				time.Sleep(time.Second)
				early := startedLayers(f, rest)
				wait()
				time.Sleep(time.Second)
				if late := startedLayers(f, rest); early != c.early || late != c.late {
					t.Errorf("prefetched %d layers during the first layer's download and %d in total; want %d and %d",
						early, late, c.early, c.late)
				}
			})
		})
	}
}

func TestPrefetchDoesNotSaturateSlowLink(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		f.HubHost.SetNetworkLink(simnet.NetworkLink{Up: testfarm.Mbit})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{250 << 10}, 19)...)
		n := f.Agents()[0]

		testfarm.WantManifest(t, n, testfarm.AppRepo, i)
		testfarm.NoError(t, n.Pull(t.Context(), testfarm.AppRepo, i.Config.Digest))
		longest, err := pullLayers(t, n, i.Layers)
		testfarm.NoError(t, err)

		// In the worst case, three requested layers share the link with 512 KiB of prefetched data.
		limit := testfarm.TimeFor(3*250<<10+512<<10, testfarm.Mbit) + 2*time.Second
		testfarm.WantWithin(t, "the slowest layer", longest, limit)
	})
}

// Prefetching small layers adds only a bounded number of requests while the CDN is failing (P17).
func TestPrefetchDoesNotFloodFailingCDN(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		hasConfig   bool
		maxRequests int64
	}{
		"config not pulled": {false, 9 * 8},      // nine client requests and no prefetches
		"config pulled":     {true, 9*8 + 18*12}, // plus one prefetch of each later layer
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{3 * kB}, 19)...)
				n := f.Agents()[0]

				testfarm.WantManifest(t, n, testfarm.AppRepo, i)
				if c.hasConfig {
					testfarm.NoError(t, n.Pull(t.Context(), testfarm.AppRepo, i.Config.Digest))
				}

				f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusServiceUnavailable})
				for range 3 { // retry, as an engine would
					if _, err := pullLayers(t, n, i.Layers[:3]); err == nil {
						t.Fatal("pull succeeded while blob requests return 503; want an error")
					}
					time.Sleep(5 * time.Second)
				}

				if got := f.Hub.Stats().Faulted; got == 0 || got > c.maxRequests {
					t.Errorf("the CDN received %d requests; want 1 to %d", got, c.maxRequests)
				}
			})
		})
	}
}

// Serving cached content during an outage must not trigger prefetching of small layers (P17).
func TestPrefetchSuspendedDuringOutage(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		fault  hub.Kind
		layers []int // indexes of the layers to request, in order; only layer 0 is cached
	}{
		"after a stale tag":    {hub.Any, []int{0, 1}},
		"after a failed layer": {hub.Blob, []int{1, 0}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 3*kB, 3*kB, 3*kB)
				n := f.Nodes[0]
				testfarm.PullAt(t, testfarm.AppRepo, i.Config.Digest, n)
				testfarm.PullAt(t, testfarm.AppRepo, i.Layers[0].Digest, n)
				testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")
				time.Sleep(4 * time.Minute)

				// The last layer stays available, so that a prefetch would be visible.
				fault := hub.Fault{Kind: c.fault, Do: hub.Status, Status: http.StatusServiceUnavailable}
				for _, ref := range []string{"1", i.Layers[1].Digest.String()} {
					fault.Ref = ref
					f.Hub.MustFault(fault)
				}

				testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")
				testfarm.PullAt(t, testfarm.AppRepo, i.Config.Digest, n)
				for _, layer := range c.layers {
					_ = n.Pull(t.Context(), testfarm.AppRepo, i.Layers[layer].Digest)
				}
				wantStartedAtMost(t, f, i, 1)
			})
		})
	}
}

// Each server has its own upstream pull quota, and pulls from a single repository can use all of these quotas.
func TestQuotaIsPooledAcrossServers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1, Hub: hub.Config{PullLimit: 10}})
		m.Hub.SetPublic(testfarm.SecretRepo)

		served := 0
		for i := range 60 {
			if m.Get(m.Agent, "", m.Push("latest", fmt.Sprint(i))).Status == http.StatusOK {
				served++
			}
		}

		if served != 30 {
			t.Errorf("farm served %d manifests; want 30 (10 per server)", served)
		}
	})
}
