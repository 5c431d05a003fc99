package farmtest

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// After a node evicts some of its blobs, peers can still locate and fetch the remaining blobs (P1).
func TestEvictLeavesRemainingBlobsAvailableToPeers(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const repo, size, capacity = "library/app", mib / 2, 20
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Store.MaxBytes = capacity * size
			c.Store.Floor = 0
		}})
		owner := f.Nodes[0]
		holder := f.Nodes[1]
		other := f.Nodes[2]

		seed := uint64(0)
		newBlob := func(ownedBy *testfarm.Node, size int) oci.Digest {
			for {
				seed++
				if f.Owner(oci.FromBytes(oci.SHA256, testfarm.RandomBytes(seed, size))) == ownedBy {
					return testfarm.PutBlob(t, f, seed, size, repo)
				}
			}
		}
		pull := func(n *testfarm.Node, d oci.Digest) {
			testfarm.PullAt(t, repo, d, n)
			time.Sleep(2 * time.Second) // eviction uses access times with a resolution of one second
		}

		var shared []oci.Digest
		for range 12 {
			d := newBlob(owner, size)
			shared = append(shared, d)
			pull(holder, d)
		}
		for range capacity - len(shared) {
			pull(holder, newBlob(holder, size))
		}

		f.Eventually("the holder to evict blobs", func() bool { return holder.MustStatus().Store.Blobs < capacity })
		time.Sleep(time.Minute)
		evicted := capacity - holder.MustStatus().Store.Blobs
		if evicted > len(shared)/2 {
			t.Fatalf("holder evicted %d blobs; want at most %d", evicted, len(shared)/2)
		}

		pull(owner, newBlob(owner, capacity*size-size/2)) // evicts all other blobs from the owner
		if got := owner.MustStatus().Store.Blobs; got > 1 {
			t.Fatalf("owner has %d blobs after pulling a blob that fills its cache; want at most 1", got)
		}

		for i, d := range shared[evicted:] {
			pull(other, d)
			if got := testfarm.UpstreamBytes(f, d); got != size {
				t.Errorf("the upstream sent %d bytes of blob %d, which the holder still has; want %d",
					got, evicted+i, size)
			}
		}
	})
}
