package farmtest

import (
	"fmt"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// replaceHost stops old and starts a node with the same role, a new ID and an empty disk. The old node remains on the
// ring. replaceHost returns once the new node has built its ring, possibly before other nodes have discovered it.
func replaceHost(f *testfarm.Farm, old *testfarm.Node, sameAddress bool) *testfarm.Node {
	old.Stop()
	host := old.Host
	if !sameAddress {
		host = f.AddHost()
	}

	fresh := f.Replace(old, host, nil)
	f.Eventually("the new node's ring to include all members", func() bool {
		_, members := fresh.Ring()
		return members >= len(f.Nodes)
	})
	return fresh
}

// While all hosts are replaced in turn, no pull fails and each blob is downloaded from the upstream only once (P1, P3,
// P13). Only the newest hosts store each blob, and half of the ring's members are offline by the end.
func TestHostReplacementCausesNoDuplicateDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 4})
		sizes := map[oci.Digest]int{}
		newest := f.Nodes[len(f.Nodes)-1]

		for round, old := range slices.Clone(f.Nodes) {
			for i, size := range []int{1000, 2000, mib + 1} {
				d := testfarm.PutBlob(t, f, uint64(122_000+10*round+i), size, "library/replaced")
				sizes[d] = size
				testfarm.PullAt(t, "library/replaced", d, newest)
			}

			newest = replaceHost(f, old, round%2 == 1)
			for d, size := range sizes {
				testfarm.PullAt(t, "library/replaced", d, newest)
				if got := testfarm.UpstreamBytes(f, d); got != int64(size) {
					t.Fatalf("after %d replacements, upstream sent %d bytes of the blob; want %d",
						round+1, got, size)
				}
			}
		}
	})
}

// Pushed images and pins survive the replacement of every host, without operator intervention (P5, P13). Each host is
// replaced as soon as the previous replacement is ready.
func TestHostReplacementKeepsPushesAndPins(t *testing.T) {
	t.Parallel()
	for name, replace := range map[string]func(*testfarm.Farm, *testfarm.Node) *testfarm.Node{
		"old host fails first": func(f *testfarm.Farm, old *testfarm.Node) *testfarm.Node {
			f.CutPower(old)
			return f.Replace(old, f.AddHost(), nil)
		},
		"new host is ready first": func(f *testfarm.Farm, old *testfarm.Node) *testfarm.Node {
			fresh := f.Replace(old, f.AddHost(), nil)
			f.AwaitReady(fresh)
			f.CutPower(old)
			return fresh
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
				pinned := testfarm.PutImage(t, f, 124_000, testfarm.Web, "stable", 2048)
				testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
				testfarm.PutImage(t, f, 124_001, testfarm.Web, "stable", 2048)

				var tags []string
				for i, old := range slices.Clone(f.Nodes) {
					tags = append(tags, fmt.Sprint("v", i))
					testfarm.HostedAt(t, old, "app").PushImage(tags[i], 124_100+uint64(i), 300<<10)
					f.AwaitReady(replace(f, old))
				}

				testfarm.WantStable(t, pinned, f.Nodes...)
				for _, tag := range tags {
					if err := testfarm.HostedAt(t, f.Agents()[0], "app").Pull(tag); err != nil {
						t.Error(err)
					}
				}
			})
		})
	}
}

// Agents continue to serve pulls and share blobs while all servers are down (P1, P3).
func TestAgentsFetchBlobsOnceWithoutServers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 3})
		agents := f.Agents()
		for _, n := range f.Servers() {
			n.Stop()
		}
		i := testfarm.PutImage(t, f, 123_000, "library/alone", "latest", 3000, 4000, 300<<10, 400<<10, mib, mib+1,
			2*mib, 3*mib)

		var pulls []func() error
		for _, n := range agents {
			pulls = append(pulls, func() error { return testfarm.PullImage(t.Context(), n, "library/alone", "latest") })
		}
		testfarm.Concurrently(t, pulls...)

		for _, b := range i.Blobs() {
			if got := testfarm.UpstreamBytes(f, b.Digest); got != b.Size {
				t.Errorf("upstream sent %d bytes of the blob; want %d", got, b.Size)
			}
		}
	})
}
