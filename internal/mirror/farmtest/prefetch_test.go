package farmtest

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// startedLayers returns how many layers the upstream has begun to send.
func startedLayers(f *testfarm.Farm, i *images.Image) int {
	n := 0
	for _, l := range i.Layers {
		if testfarm.UpstreamBytes(f, l.Digest) > 0 {
			n++
		}
	}
	return n
}

// wantStartedAtMost waits one second and fails the test if the upstream has begun to send more than want layers.
func wantStartedAtMost(t *testing.T, f *testfarm.Farm, i *images.Image, want int) {
	t.Helper()
	for end := time.Now().Add(time.Second); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if got := startedLayers(f, i); got > want {
			t.Fatalf("upstream started sending %d layers; want at most %d", got, want)
		}
	}
}

func TestPrefetchDownloadsSubsequentLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 500, "library/ahead", "latest", mib, mib, mib, mib, mib, mib)
		n := f.Nodes[0]

		testfarm.GetManifest(t, n, "library/ahead/manifests/latest")
		wantStartedAtMost(t, f, i, 0)

		if err := n.Pull(t.Context(), "library/ahead", i.Layers[2].Digest); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the subsequent layers to be prefetched", func() bool { return startedLayers(f, i) >= 4 })
		wantStartedAtMost(t, f, i, 4)

		for _, l := range i.Layers {
			if err := n.Pull(t.Context(), "library/ahead", l.Digest); err != nil {
				t.Error(err)
			}
			if got := testfarm.UpstreamBytes(f, l.Digest); got != l.Size {
				t.Errorf("upstream sent %d bytes of a layer; want %d", got, l.Size)
			}
		}
	})
}

func TestPrefetchIgnoresRangeRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		i := testfarm.PutImage(t, f, 510, "library/lazy", "latest", mib, mib, mib)
		n := f.Nodes[0]
		testfarm.GetManifest(t, n, "library/lazy/manifests/latest")

		// Even clients that read layers in ranges download the whole config.
		if err := n.Pull(t.Context(), "library/lazy", i.Config.Digest); err != nil {
			t.Fatal(err)
		}

		r := n.Request(t.Context(), http.MethodGet, "library/lazy/blobs/"+i.Layers[0].Digest.String(), "Range",
			"bytes=10-19")
		if r.Status != http.StatusPartialContent || r.Size != 10 {
			t.Fatalf("range GET = %d, %d bytes, %v; want 206, 10 bytes", r.Status, r.Size, r.Err)
		}
		wantStartedAtMost(t, f, i, 1)
	})
}

// Pulling an index and a layer does not trigger prefetching unless the client also pulls the image manifest.
func TestPrefetchRequiresImageManifest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		i := testfarm.PutImage(t, f, 520, "library/plain", "latest", mib, mib, mib)
		index, err := images.Index(i)
		if err != nil {
			t.Fatal(err)
		}
		if err := index.AddTo(f.Hub, "library/plain", "index"); err != nil {
			t.Fatal(err)
		}

		n := f.Nodes[0]
		testfarm.GetManifest(t, n, "library/plain/manifests/index")
		if err := n.Pull(t.Context(), "library/plain", i.Layers[0].Digest); err != nil {
			t.Fatal(err)
		}
		wantStartedAtMost(t, f, i, 1)
	})
}

// Layers that the engine already has do not count towards the limit of seven prefetched layers.
func TestPrefetchSkipsPreviouslyServedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			c.Mirror.SmallLayerMax = kB
		}})
		i := testfarm.PutImage(t, f, 530, "library/given", "latest", slices.Repeat([]int64{3 * kB}, 10)...)
		n := f.Nodes[0]

		for _, l := range i.Layers[1:3] { // without a manifest request, these pulls trigger no prefetching
			if err := n.Pull(t.Context(), "library/given", l.Digest); err != nil {
				t.Fatal(err)
			}
		}

		before := f.Hub.Stats()
		testfarm.GetManifest(t, n, "library/given/manifests/latest")
		if err := n.Pull(t.Context(), "library/given", i.Layers[0].Digest); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the last seven layers to be prefetched", func() bool { return startedLayers(f, i) == 10 })

		for _, l := range i.Layers[1:3] {
			if got, was := f.Hub.Stats().Blobs[l.Digest.String()], before.Blobs[l.Digest.String()]; got != was {
				t.Errorf("upstream stats for a previously served layer = %+v; want %+v", got, was)
			}
		}
	})
}

func TestPrefetchIncludesSmallLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		i := testfarm.PutImage(t, f, 1820, "library/smalls", "latest", mib, 4000, 256<<10, mib)
		n := f.Nodes[0]

		testfarm.GetManifest(t, n, "library/smalls/manifests/latest")
		if err := n.Pull(t.Context(), "library/smalls", i.Layers[0].Digest); err != nil {
			t.Fatal(err)
		}
		f.Eventually("all layer downloads to start", func() bool { return startedLayers(f, i) == 4 })
	})
}

// Prefetching must not make a pull fail if the upstream limits the number of concurrent downloads (P3).
func TestPrefetchToleratesDownloadLimit(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const count, size, rate, parallel = 24, 300 << 10, 4 * mib, 3
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Hub: hub.Config{Rate: rate, MaxDownloads: parallel}})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{size}, count)...)

		took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, parallel), f.Nodes[0])()
		if limit := testfarm.TimeFor(count*size, rate) + 10*time.Second; took > limit {
			t.Errorf("the pull took %v; want at most %v", took, limit)
		}
		testfarm.WantCopies(t, f, i, 1)
	})
}

func TestPrefetchIsBoundedForAbandonedPull(t *testing.T) {
	t.Parallel()
	const read = 3
	for name, c := range map[string]struct {
		rate       int64
		prefetched int
	}{"fast link": {10 * mib, 7}, "slow link": {100_000, 0}} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Rate: c.rate}})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{300 << 10}, 16)...)

				partial := *i
				partial.Layers = i.Layers[:read]
				testfarm.StartPulls(t, testfarm.LayerPulls(t, &partial, read), f.Nodes[1])()
				time.Sleep(time.Minute)

				if got := startedLayers(f, i); got != read+c.prefetched {
					t.Errorf("upstream sent %d layers; want %d requested plus %d prefetched", got, read, c.prefetched)
				}
			})
		})
	}
}
