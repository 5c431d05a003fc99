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

// A heapMeter samples the process's live heap size. It runs in real time, because virtual time does not advance during
// computation.
type heapMeter struct {
	enabled atomic.Bool
	peak    atomic.Int64
}

// startHeapMeter starts the sampling goroutine. It must be called outside a synctest bubble.
func startHeapMeter(t *testing.T) *heapMeter {
	m := &heapMeter{}
	var sampler sync.WaitGroup
	t.Cleanup(sampler.Wait)
	sampler.Go(func() {
		for ; t.Context().Err() == nil; time.Sleep(20 * time.Millisecond) {
			if m.enabled.Load() {
				m.peak.Store(max(liveHeap(), m.peak.Load()))
			}
		}
	})
	return m
}

// growth returns the peak increase in live heap size, in bytes, while do runs.
func (m *heapMeter) growth(do func()) int64 {
	// Garbage allocated during a collection counts as live. A low GC target limits this error, even if the collector
	// is slow.
	defer debug.SetGCPercent(debug.SetGCPercent(20))
	liveHeap() // clear sync.Pool entries left by earlier tests
	before := liveHeap()

	m.peak.Store(before)
	m.enabled.Store(true)
	defer m.enabled.Store(false)
	do()
	return m.peak.Load() - before
}

func liveHeap() int64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// Image commands must not hold all manifests in memory at the same time, because any client can fill the cache with
// large manifests (P4).
func TestImageCommandsUseBoundedMemory(t *testing.T) {
	heap := startHeapMeter(t)
	testfarm.TestAlone(t, func(t *testing.T) {
		const (
			manifests = 60
			layers    = 3000
			limit     = 24 * mib
		)
		f := testfarm.RolloutFarm(t, 1)

		for i := range manifests {
			list := make([]map[string]any, layers)
			for k := range list {
				list[k] = map[string]any{"digest": fmt.Sprintf("sha256:%032x%032x", i, k), "size": 1}
			}
			m := testfarm.ManifestOf(t, v1.MediaTypeImageManifest, map[string]any{"config": list[0], "layers": list})
			tag := fmt.Sprint(i)
			if _, err := f.Hub.PutManifest(testfarm.Web, tag, m.MediaType, m.Raw); err != nil {
				t.Fatal(err)
			}

			r := f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/"+tag, testfarm.AcceptAll...)
			if r.Status != http.StatusOK {
				t.Fatalf("GET manifest = %d %s; want 200", r.Status, r.Body)
			}
		}

		for _, c := range []imageapi.Command{imageapi.List, imageapi.Inspect, imageapi.Remove} {
			grown := heap.growth(func() {
				r := testfarm.RunImageCommand(t, f, c, testfarm.Web+":0", imageapi.Request{})
				if len(r.Images) == 0 || len(r.Failed) > 0 {
					t.Errorf("%s command returned %+v; want at least one image and no failed hosts", c, r)
				}
			})
			t.Logf("%s grew the heap by %d MiB", c, grown/mib)
			if grown > limit {
				t.Errorf("%s grew the heap by %d MiB; want at most %d MiB", c, grown/mib, limit/mib)
			}
		}
	})
}
