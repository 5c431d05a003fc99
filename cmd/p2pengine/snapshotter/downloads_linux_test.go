package snapshotter

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A silentNode sends no bytes. It describes a layer only if describes is true.
type silentNode struct {
	Node
	describes bool
}

func (n silentNode) OpenLayer(
	ctx context.Context, _ p2pengineapi.LayerQuery,
) (p2pengineapi.Layer, io.ReadCloser, error) {
	if !n.describes {
		<-ctx.Done()
		return p2pengineapi.Layer{}, nil, ctx.Err()
	}
	r, w := io.Pipe()
	context.AfterFunc(ctx, func() { _ = w.CloseWithError(ctx.Err()) })
	return p2pengineapi.Layer{Digest: oci.FromBytes(oci.SHA256, nil), Size: 1}, r, nil
}

func TestAPullGivesUpANodeThatHangs(t *testing.T) {
	for describes, want := range map[bool]time.Duration{false: responseTimeout, true: stallTimeout} {
		synctest.Test(t, func(t *testing.T) {
			d, start := newDownloads(t.TempDir(), silentNode{describes: describes}).claim(t.Context(),
				p2pengineapi.LayerQuery{}), time.Now()
			defer d.discard()
			if _, err := d.wait(t.Context()); err == nil || time.Since(start) != want {
				t.Errorf("wait = %v after %v; want an error after %v", err, time.Since(start), want)
			}
		})
	}
}

func TestPrefetchedLayersAreDroppedOnlyAfterTheirPull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ds := newDownloads(t.TempDir(), silentNode{})
		lower := ds.claim(t.Context(), p2pengineapi.LayerQuery{Image: "a"})
		ds.prefetch(t.Context(), p2pengineapi.LayerQuery{Image: "a", Digest: oci.FromBytes(oci.SHA256, nil)})
		countAfter := func(d time.Duration) int {
			time.Sleep(d)
			ds.mu.Lock()
			defer ds.mu.Unlock()
			return len(ds.all)
		}
		if n := countAfter(time.Hour); n != 2 {
			t.Errorf("%d downloads while the pull is at the lower layer; want 2", n)
		}
		lower.discard()
		if n := countAfter(2 * prefetchTTL); n != 0 {
			t.Errorf("%d downloads after the pull; want none", n)
		}
	})
}
