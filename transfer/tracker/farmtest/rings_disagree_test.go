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

// startWithTwoRings starts four nodes. Two have another number of partitions, so that two nodes can take themselves for
// the owner of a blob.
func startWithTwoRings(t *testing.T) *testfarm.Farm {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 2})
	for range 2 {
		f.Add(func(c *node.Config) { c.Partitions = 1021 })
	}
	for _, n := range f.Nodes {
		f.Eventually("a ring with all nodes", func() bool { _, members := n.Ring(); return members == 4 })
	}
	one, _ := f.Nodes[0].Ring()
	if other, _ := f.Nodes[3].Ring(); one == other {
		t.Fatal("the rings agree; want two")
	}
	return f
}

// P1.
func TestPullsStayOnceWhileRingsDisagree(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startWithTwoRings(t)
		const size, count = 3*mib + 5, 12
		var blobs []oci.Digest
		for i := range uint64(count) {
			d := testfarm.PutBlob(t, f, 9000+i, size, "library/twice")
			testfarm.SlowDown(f, d, 2*mib) // long enough for all to come while it is read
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
			t.Errorf("upstream sent %d bytes, %.2f times what there is; want each byte once",
				total, float64(total)/size/count)
		}
	})
}

// Some nodes read a range, and the others come for the whole blob while it is being read, or after that (P1).
func TestRangesAndLatePullsStayOnceWhileRingsDisagree(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3 * mib
		f := startWithTwoRings(t)
		f.Hub.SetRate(size)
		for seed := range testsize.Pick[uint64](4, 40) {
			data, d := testfarm.RandomBytes(seed, size), testfarm.PutBlob(t, f, seed, size, testfarm.AppRepo)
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
