package transfer

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/oci"
)

// A gapWriter drops all bytes and measures the longest time without a write.
type gapWriter struct {
	last    time.Time
	longest time.Duration
}

func (w *gapWriter) Write(p []byte) (int, error) {
	w.longest, w.last = max(w.longest, time.Since(w.last)), time.Now()
	return len(p), nil
}

// pullAll reads all blobs on all nodes at once. It returns the total time and the longest time that a reader waited for a byte.
func pullAll(t *testing.T, nodes []*testNode, blobs []oci.Digest, size int64) (took, gap time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	began := time.Now()
	var group sync.WaitGroup
	var writers []*gapWriter
	for _, n := range nodes {
		for _, d := range blobs {
			w := &gapWriter{last: began}
			writers = append(writers, w)
			group.Go(func() {
				h, err := n.Get(Want{Repository: testRepo, Digest: d, Size: size})
				if err != nil {
					t.Error(err)
					return
				}
				defer func() { _ = h.Close() }()
				if err = h.Ready(ctx, 0); err == nil {
					err = h.WriteRange(ctx, w, 0, size)
				}
				if err != nil {
					t.Errorf("read at %s = %v; want nil", n.cfg.Self.ID, err)
				}
			})
		}
	}
	group.Wait()
	for _, w := range writers {
		gap = max(gap, w.longest)
	}
	return time.Since(began), gap
}

func TestSeveralBlobsFlowSteadilyAtALowDownloadLimit(t *testing.T) {
	const count, size, limit = 6, 12 * mib, 3 * mib
	for name, c := range map[string]struct {
		before, nodes int // how many nodes pull beforehand, and how many exist
	}{
		"from holders": {before: 3, nodes: 4},
		"with others":  {nodes: 4},
		"alone":        {nodes: 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ids := []string{"a", "b", "c", "d"}[:c.nodes]
				f := newTestFarm(t)
				f.change = func(id string, n *nodeConfig) {
					if id == ids[len(ids)-1] {
						n.peers.Download = limit
					}
				}
				all := f.nodes(ids...)
				for _, n := range all {
					n.known.set(all[:1], all...)
				}
				time.Sleep(time.Minute) // the owner knows all holders
				var blobs []oci.Digest
				for i := range count {
					_, d := f.ownedBy(all[0].known.View(), "a", size, fmt.Sprint("limit", i))
					blobs = append(blobs, d)
				}
				pullAll(t, all[:c.before], blobs, size)
				took, gap := pullAll(t, all[c.before:], blobs, size)
				if want := count * size / limit * time.Second; took < want*3/4 || took > want*4/3 {
					t.Errorf("the pull took %v; want about %v", took, want)
				}
				if want := 10 * time.Second; gap >= want { // the registry's timeout for the first byte
					t.Errorf("a reader waited %v for a byte; want less than %v", gap, want)
				}
			})
		})
	}
}
