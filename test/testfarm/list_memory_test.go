package testfarm_test

import (
	"fmt"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// heapGrowth returns by how many bytes the live heap of this process grows at most while do runs.
func heapGrowth(do func()) int64 {
	live := func() int64 {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	live() // empties the pools of earlier tests
	before := live()
	peak := before
	var done atomic.Bool
	var sampler sync.WaitGroup
	defer done.Store(true)
	sampler.Go(func() {
		for !done.Load() {
			peak = max(peak, live())
			time.Sleep(20 * time.Millisecond)
		}
	})
	do()
	done.Store(true)
	sampler.Wait()
	return peak - before
}

// Any client can pull such manifests (P4). The test is not parallel, because it measures the heap.
func TestCommandsForImagesDoNotHoldAllManifestsInMemory(t *testing.T) {
	const manifests, layers, limit = 60, 3000, 24 * mib
	f := rolloutFarm(t, 1)
	for i := range manifests {
		list := make([]map[string]any, layers)
		for k := range list {
			list[k] = map[string]any{"digest": fmt.Sprintf("sha256:%032x%032x", i, k), "size": 1}
		}
		m, tag := manifestOf(t, v1.MediaTypeImageManifest, map[string]any{"config": list[0], "layers": list}), fmt.Sprint(i)
		if _, err := f.Hub.PutManifest(web, tag, m.mediaType, m.raw); err != nil {
			t.Fatal(err)
		}
		if r := f.Nodes[0].Ask(t.Context(), http.MethodGet, web+"/manifests/"+tag, acceptAll...); r.Status != http.StatusOK {
			t.Fatalf("GET of a manifest = %d %s", r.Status, r.Body)
		}
	}
	for _, c := range []imageapi.Command{imageapi.List, imageapi.Inspect, imageapi.Remove} {
		grown := heapGrowth(func() {
			if r := operate(t, f, c, web+":0", imageapi.Request{}); len(r.Images) == 0 || len(r.Failed) > 0 {
				t.Errorf("%s = %+v; want images", c, r)
			}
		})
		t.Logf("%s took %d MiB", c, grown/mib)
		if grown > limit {
			t.Errorf("%s took %d MiB; want at most %d", c, grown/mib, limit/mib)
		}
	}
}
