package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Transfers between nodes stay within the configured rate limit, but use most of the allowed bandwidth (P1, P3, P10).
func TestRateLimitAppliesToPeerTransfers(t *testing.T) {
	t.Parallel()
	const count, size, limit = 4, 4 * mib, mib
	// The rate limit delays only this many bytes. It exempts an initial burst of one maximum-size message (5 MiB), and
	// counts the last messages (3 MiB) only after they have arrived.
	const limited = count*size - 5*mib - 3*mib
	for name, change := range map[string]func(int, *node.Config){
		"upload":   func(_ int, c *node.Config) { c.Peers.Upload = limit },
		"download": func(_ int, c *node.Config) { c.Peers.Download = limit },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: change})
				owner, n := f.Nodes[0], f.Nodes[1]

				var pulls []func() error
				for seed := range uint64(count) {
					data := testfarm.BytesOwnedBy(f, owner, seed, size)
					d := testfarm.PutData(t, f, testfarm.AppRepo, data)
					if seed%2 == 0 {
						pulls = append(pulls, func() error { return n.Pull(t.Context(), testfarm.AppRepo, d) })
					} else {
						pulls = append(pulls, func() error { return testfarm.GetRange(n, data, 1, size-1) })
					}
				}

				start := time.Now()
				testfarm.Concurrently(t, pulls...)
				minTime := testfarm.TimeFor(limited, limit)
				maxTime := testfarm.TimeFor(count*size, limit) * 4 / 3
				if took := time.Since(start); took < minTime || took > maxTime {
					t.Errorf("rate-limited pulls took %v; want between %v and %v", took, minTime, maxTime)
				}
				if got := f.Hub.Stats().BlobBytes; got > count*size {
					t.Errorf("upstream sent %d bytes; want at most %d", got, count*size)
				}
			})
		})
	}
}

func TestRateLimitIsSharedByAllUpstreams(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 3 * mib, 4 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Mirror.Upstreams["other.test"] = testfarm.HubAsOther(c)
			c.Mirror.UpstreamRate = rate
		}})
		n := f.Nodes[0]

		var pulls []func() error
		for i := range uint64(4) {
			repo := fmt.Sprintf("library/limit-%d", i)
			d := testfarm.PutBlob(t, f, 1830+i, size, repo)
			if i%2 == 1 {
				repo = "other.test/" + repo
			}
			pulls = append(pulls, func() error { return n.Pull(t.Context(), repo, d) })
		}

		start := time.Now()
		testfarm.Concurrently(t, pulls...)
		if took := time.Since(start); took < 2500*time.Millisecond {
			t.Errorf("downloading 12 MiB from two upstreams at 4 MiB/s took %v; want at least 2.5s", took)
		}
	})
}

// Every layer is downloaded exactly once, even if the image has more layers than the node has download slots.
func TestQueuedLayersAreDownloadedOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Transfer.Budget = 16 * mib
		}})

		sizes := make([]int64, 24)
		for i := range sizes {
			sizes[i] = mib + int64(i)
		}
		i := testfarm.PutImage(t, f, 1840, "library/many", "latest", sizes...)
		f.Hub.SetRate(24 * mib)

		n := f.Nodes[0]
		testfarm.GetManifest(t, n, "library/many/manifests/latest")
		for _, l := range i.Layers {
			r := n.Request(t.Context(), http.MethodGet, "library/many/blobs/"+l.Digest.String())
			if r.Status != http.StatusOK || "sha256:"+r.Sum != l.Digest.String() {
				t.Fatalf("GET layer = %d, %d bytes, %v; want 200 with a matching digest", r.Status, r.Size, r.Err)
			}
			if got := testfarm.UpstreamBytes(f, l.Digest); got != l.Size {
				t.Errorf("upstream sent %d bytes of the layer; want %d", got, l.Size)
			}
		}
	})
}

// Layers that wait for a download slot do not time out, even if the upstream is slow (P3).
func TestQueuedLayersWaitForSlowUpstream(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const count = 60 // exceeds a node's limit on concurrent downloads
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Rate: 200_000}})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{64 << 10}, count)...)
		testfarm.StartPulls(t, testfarm.LayerPulls(t, i, count), f.Agents()...)()
	})
}
