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
	runtime.GC() // the first collection only moves the content of a sync.Pool aside
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// The layers are several times larger than the limit, so a node that queued them for its disk or its clients would
// exceed it (P4).
func TestMemoryStaysBoundedWithManySwarmsSlowDisksAndStalledClients(t *testing.T) {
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
				open(t, n, testfarm.AppRepo, layerDigest(i, layer)) // and never read
			}
		}
		var grown int64
		for range 6 {
			grown = max(grown, liveHeap()-before)
			time.Sleep(2 * time.Second)
		}
		if sent := f.Hub.Stats().BlobBytes; sent <= limit {
			t.Fatalf("the upstream sent only %d MiB; the test needs more than %d", sent/mib, limit/mib)
		}
		if grown > limit {
			t.Errorf("the heap of both nodes grew by %d MiB; want at most %d", grown/mib, limit/mib)
		}
	})
}
