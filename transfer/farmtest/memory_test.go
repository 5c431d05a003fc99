package farmtest

import (
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // freeing the contents of a sync.Pool takes two collections
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// Memory use stays bounded despite slow disks and stalled clients. The image is much larger than the memory limit, so a
// node that buffered its layers would exceed the limit (P4).
func TestMemoryBoundedUnderBackpressure(t *testing.T) {
	testsize.Heavy(t)
	testfarm.TestAlone(t, func(t *testing.T) {
		const layers, layerSize, limit = 6, 32 * mib, 96 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			c.Transfer.Budget = 16 * mib
		}})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{layerSize}, layers)...)
		before := liveHeap()

		for _, n := range f.Nodes {
			n.Disk.Limit(20 * mib)
		}
		for layer := range layers {
			for _, n := range f.Nodes {
				open(t, n, testfarm.AppRepo, layerDigest(i, layer)) // the client never reads the body
			}
		}

		var grown int64
		for range 6 {
			grown = max(grown, liveHeap()-before)
			time.Sleep(2 * time.Second)
		}

		if sent := f.Hub.Stats().BlobBytes; sent <= limit {
			t.Fatalf("upstream sent %d MiB; want more than the memory limit of %d MiB", sent/mib, limit/mib)
		}
		if grown > limit {
			t.Errorf("heap grew by %d MiB; want at most %d MiB", grown/mib, limit/mib)
		}
	})
}
