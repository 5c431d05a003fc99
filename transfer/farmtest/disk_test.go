package farmtest

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// pullTogether pulls a blob from library/app on all nodes concurrently. The upstream pauses until every client has
// received its first byte.
func pullTogether(t *testing.T, f *testfarm.Farm, d oci.Digest) {
	t.Helper()
	halted := f.Hub.MustFault(hub.Fault{
		Kind:   hub.Blob,
		Method: http.MethodGet,
		Ref:    d.String(),
		Do:     hub.HangAt,
		At:     4 * mib,
	})

	steps := []func() error{func() error { return f.Hub.ClearFault(halted) }}
	for _, n := range f.Nodes {
		r := open(t, n, "library/app", d)
		r.read(t, 1)
		steps = append(steps, func() error {
			_, err := io.Copy(io.Discard, r.body)
			if r.digest() != d.String() {
				t.Errorf("response digest on %s = %s; want %s", n.ID(), r.digest(), d)
			}
			return err
		})
	}

	testfarm.Concurrently(t, steps...)
}

// Hosts that are low on disk space still share blobs, whether they pull sequentially or concurrently (P1).
func TestHostsLowOnDiskSpaceStillShareBlobs(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.FullDisk(128 * mib)})
		const size = 40 * mib
		later := testfarm.PutBlob(t, f, 1, size, "library/app")
		together := testfarm.PutBlob(t, f, 2, size, "library/app")

		for _, n := range f.Nodes {
			testfarm.PullAt(t, "library/app", later, n)
		}
		testfarm.PullAt(t, "library/app", together, f.Nodes...)
		if a, b := testfarm.UpstreamBytes(f, later), testfarm.UpstreamBytes(f, together); a != size || b != size {
			t.Errorf("upstream sent %d bytes for sequential pulls and %d for concurrent pulls; want %d each",
				a, b, size)
		}
	})
}

// Hosts that pull concurrently share one download, even if the layer is larger than their caches.
func TestLayerLargerThanCacheIsDownloadedOnce(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Store.MaxBytes = 8 * mib
			c.Store.Floor = 16 * mib
		}})
		const size = 40 * mib
		small := testfarm.PutBlob(t, f, 2, mib, "library/app")
		d := testfarm.PutBlob(t, f, 1, size, "library/app")
		testfarm.PullAt(t, "library/app", small, f.Nodes...)

		pullTogether(t, f, d)
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}

		for _, n := range f.Nodes {
			f.Eventually("the large layer to be evicted", func() bool { return n.MustStatus().Store.Bytes == mib })
		}

		const want = "the cache is too small: a layer of 40 MiB does not fit in 8 MiB"
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); !strings.Contains(fmt.Sprint(s.Warnings), want) {
			t.Errorf("warnings = %v; want %q", s.Warnings, want)
		}

		testfarm.PullAt(t, "library/app", d, f.Nodes[0]) // downloads the evicted layer again
	})
}

// Pulls succeed even if no host can store anything. Each host may then download every layer from the upstream (P3, P4).
func TestPullSucceedsWhenAllDisksAreFull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.FullDisk(0)})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "latest", 3000, mib, 5*mib+1, 12*mib)
		testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Nodes...)()
		testfarm.WantCopies(t, f, i, 3)
	})
}

// A host that cannot store blobs still fetches them from their owner instead of the upstream (P1, P4).
func TestHostWithFullDiskPullsFromBlobOwner(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		full := f.AddAgent(func(c *node.Config) { testfarm.FullDisk(0)(0, c) })
		f.Settle()

		for seed, size := range []int{1000, 6*mib + 1} {
			d := testfarm.PutOwnedBy(t, f, f.Nodes[0], uint64(seed), size)
			testfarm.PullAt(t, testfarm.AppRepo, d, full)
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes...)
			if got := testfarm.UpstreamBytes(f, d); got != int64(size) {
				t.Errorf("upstream sent %d bytes; want %d", got, size)
			}
		}
	})
}

// A pull succeeds even if the local disk hangs or fills up (P3).
func TestPullSurvivesLocalDiskFailure(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size, rate = 8 * mib, 4 * mib
	for name, c := range map[string]struct {
		fail  func(*baddisk.Disk)
		after time.Duration // time from the start of the pull to the failure
	}{
		"disk hangs before pull":    {(*baddisk.Disk).Freeze, 0},
		"disk hangs during pull":    {(*baddisk.Disk).Freeze, testfarm.TimeFor(size/2, rate)},
		"disk fills up during pull": {(*baddisk.Disk).Fill, testfarm.TimeFor(size/2, rate)},
	} {
		for role, owner := range map[string]int{"remote owner": 0, "local owner": 1} {
			t.Run(name+", "+role, func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Rate: rate}})
					bad := f.Nodes[1]
					d := testfarm.PutOwnedBy(t, f, f.Nodes[owner], 1, size)

					time.AfterFunc(c.after, func() { c.fail(bad.Disk) })
					testfarm.PullAt(t, testfarm.AppRepo, d, bad)
				})
			})
		}
	}
}

// If only one node can reach the upstream, the other nodes pull through it even if its disk is full or its link is
// slow (P3).
func TestPullSucceedsWhenOnlyEgressNodeIsDegraded(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, impair := range map[string]func(*testfarm.Node){
		"full disk": func(n *testfarm.Node) { n.Disk.Fill() },
		"slow link": func(n *testfarm.Node) {
			n.Host.SetNetworkLink(simnet.NetworkLink{Up: 10 * testfarm.Mbit, Down: 10 * testfarm.Mbit})
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(i int, c *node.Config) {
					if i > 0 {
						c.Egress = node.EgressNo
					}
				}})
				impair(f.Nodes[0])

				for seed := range uint64(2) { // by the second iteration, the farm has detected the fault
					i := testfarm.PutImage(t, f, seed, testfarm.AppRepo, "latest", 3000, mib, 6*mib+1)
					testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Agents()...)()
					time.Sleep(10 * time.Second)
				}
			})
		})
	}
}
