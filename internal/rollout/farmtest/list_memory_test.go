package farmtest

import (
	"fmt"
	"net/http"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A heapMeter samples the live heap of this process in real time, because computing takes no virtual time.
type heapMeter struct {
	isOn atomic.Bool
	peak atomic.Int64
}

// startHeapMeter must be called outside of a bubble.
func startHeapMeter(t *testing.T) *heapMeter {
	m := &heapMeter{}
	var sampler sync.WaitGroup
	t.Cleanup(sampler.Wait)
	sampler.Go(func() {
		for ; t.Context().Err() == nil; time.Sleep(20 * time.Millisecond) {
			if m.isOn.Load() {
				m.peak.Store(max(liveHeap(), m.peak.Load()))
			}
		}
	})
	return m
}

// growth returns by how many bytes the live heap grows at most while do runs.
func (m *heapMeter) growth(do func()) int64 {
	// Garbage that arises during a collection counts as live. A low GC target bounds it, however slow the collector is.
	defer debug.SetGCPercent(debug.SetGCPercent(20))
	liveHeap() // empties the pools of earlier tests
	before := liveHeap()
	m.peak.Store(before)
	m.isOn.Store(true)
	defer m.isOn.Store(false)
	do()
	return m.peak.Load() - before
}

func liveHeap() int64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// Any client can pull such manifests (P4).
func TestCommandsForImagesDoNotHoldAllManifestsInMemory(t *testing.T) {
	heap := startHeapMeter(t)
	testfarm.TestAlone(t, func(t *testing.T) {
		const manifests, layers, limit = 60, 3000, 24 * mib
		f := testfarm.RolloutFarm(t, 1)
		for i := range manifests {
			list := make([]map[string]any, layers)
			for k := range list {
				list[k] = map[string]any{"digest": fmt.Sprintf("sha256:%032x%032x", i, k), "size": 1}
			}
			m, tag := testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
				map[string]any{"config": list[0], "layers": list}), fmt.Sprint(i)
			if _, err := f.Hub.PutManifest(testfarm.Web, tag, m.MediaType, m.Raw); err != nil {
				t.Fatal(err)
			}
			if r := f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/"+tag,
				testfarm.AcceptAll...); r.Status != http.StatusOK {
				t.Fatalf("GET of a manifest = %d %s", r.Status, r.Body)
			}
		}
		for _, c := range []imageapi.Command{imageapi.List, imageapi.Inspect, imageapi.Remove} {
			grown := heap.growth(func() {
				if r := testfarm.Operate(t, f, c, testfarm.Web+":0", imageapi.Request{}); len(r.Images) == 0 ||
					len(r.Failed) > 0 {
					t.Errorf("%s = %+v; want images", c, r)
				}
			})
			t.Logf("%s took %d MiB", c, grown/mib)
			if grown > limit {
				t.Errorf("%s took %d MiB; want at most %d", c, grown/mib, limit/mib)
			}
		}
	})
}
