package testfarm_test

import (
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Half of the nodes have another number of partitions, so that two nodes consider themselves the owner of a blob. The upstream
// must still send each byte once.
func TestPullsStayOnceWhileRingsDisagree(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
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
		const size, count = 3*mib + 5, 12
		var blobs []oci.Digest
		for i := range uint64(count) {
			d := put(t, f, 9000+i, size, "library/twice")
			slow(f, d, 2*mib) // long enough for all to come while it is read
			blobs = append(blobs, d)
		}
		var pulls []func() error
		for _, d := range blobs {
			for _, n := range f.Nodes {
				pulls = append(pulls, func() error { return n.Pull(t.Context(), "library/twice", d) })
			}
		}
		atOnce(t, pulls...)
		total := int64(0)
		for _, d := range blobs {
			total += crossed(f, d)
		}
		if total != size*count {
			t.Errorf("upstream sent %d bytes, %.2f times what there is; want each byte once", total, float64(total)/size/count)
		}
	})
}
