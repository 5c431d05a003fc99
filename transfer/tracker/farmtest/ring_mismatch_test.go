package farmtest

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// startWithTwoRings starts four nodes, two of which use a different partition count. As a result, two nodes may both
// consider themselves the owner of a blob.
func startWithTwoRings(t *testing.T) *testfarm.Farm {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 2})
	for range 2 {
		f.Add(func(c *node.Config) { c.Partitions = 1021 })
	}
	for _, n := range f.Nodes {
		f.Eventually("the ring to contain all 4 nodes", func() bool { _, members := n.Ring(); return members == 4 })
	}

	one, _ := f.Nodes[0].Ring()
	if other, _ := f.Nodes[3].Ring(); one == other {
		t.Fatal("nodes 0 and 3 have the same ring hash; want different hashes")
	}
	return f
}

// The farm downloads each blob from the upstream only once, even if nodes disagree about its owner (P1).
func TestRingMismatchCausesNoDuplicateDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startWithTwoRings(t)
		const size = 3*mib + 5
		const count = 12
		var blobs []oci.Digest
		for i := range uint64(count) {
			d := testfarm.PutBlob(t, f, 9000+i, size, "library/twice")
			testfarm.SlowDown(f, d, 2*mib) // ensure that all pulls start before the download completes
			blobs = append(blobs, d)
		}

		var pulls []func() error
		for _, d := range blobs {
			for _, n := range f.Nodes {
				pulls = append(pulls, func() error { return n.Pull(t.Context(), "library/twice", d) })
			}
		}
		testfarm.Concurrently(t, pulls...)

		total := int64(0)
		for _, d := range blobs {
			total += testfarm.UpstreamBytes(f, d)
		}
		if total != size*count {
			t.Errorf("upstream sent %d bytes (%.2f copies of the blobs); want exactly 1 copy",
				total, float64(total)/size/count)
		}
	})
}

// The upstream must send each byte only once, even if nodes disagree about a blob's owner and combine range requests
// with full pulls that start at random times (P1).
func TestRingMismatchCausesNoDuplicateRangeDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3 * mib
		f := startWithTwoRings(t)
		f.Hub.SetRate(size)

		for seed := range testsize.Pick[uint64](4, 40) {
			data := testfarm.RandomBytes(seed, size)
			d := testfarm.PutBlob(t, f, seed, size, testfarm.AppRepo)
			random := rand.New(rand.NewPCG(seed, 1))
			var pulls []func() error
			for i, n := range f.Nodes {
				delay := time.Duration(random.IntN(2000)) * time.Millisecond
				pulls = append(pulls, func() error {
					if i%2 == 0 {
						if err := testfarm.GetRange(n, data, 2*mib, mib); err != nil {
							return err
						}
					}
					time.Sleep(delay)
					return n.Pull(t.Context(), testfarm.AppRepo, d)
				})
			}

			testfarm.Concurrently(t, pulls...)
			if got := testfarm.UpstreamBytes(f, d); got != size {
				t.Errorf("seed %d: upstream sent %d bytes; want %d", seed, got, size)
			}
		}
	})
}
