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

// An unresponsiveNode never sends layer data. It returns the layer's metadata only if sendsMetadata is set.
type unresponsiveNode struct {
	Node
	sendsMetadata bool
}

func (n unresponsiveNode) OpenLayer(
	ctx context.Context, _ p2pengineapi.LayerQuery,
) (p2pengineapi.Layer, io.ReadCloser, error) {
	if !n.sendsMetadata {
		<-ctx.Done()
		return p2pengineapi.Layer{}, nil, ctx.Err()
	}

	r, w := io.Pipe()
	context.AfterFunc(ctx, func() { _ = w.CloseWithError(ctx.Err()) })
	return p2pengineapi.Layer{Digest: oci.FromBytes(oci.SHA256, nil), Size: 1}, r, nil
}

func TestDownloadTimesOutOnUnresponsiveNode(t *testing.T) {
	for sendsMetadata, want := range map[bool]time.Duration{false: responseTimeout, true: stallTimeout} {
		synctest.Test(t, func(t *testing.T) {
			d := newDownloads(t.TempDir(), unresponsiveNode{sendsMetadata: sendsMetadata}).
				claim(t.Context(), p2pengineapi.LayerQuery{})
			start := time.Now()
			defer d.discard()

			if _, err := d.wait(t.Context()); err == nil || time.Since(start) != want {
				t.Errorf("download from an unresponsive node returned %v after %v; want an error after %v",
					err, time.Since(start), want)
			}
		})
	}
}

func TestPrefetchedLayerExpiresOnlyAfterPullEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ds := newDownloads(t.TempDir(), unresponsiveNode{})
		lower := ds.claim(t.Context(), p2pengineapi.LayerQuery{Image: "a"})
		ds.prefetch(t.Context(), p2pengineapi.LayerQuery{Image: "a", Digest: oci.FromBytes(oci.SHA256, nil)})
		countAfter := func(d time.Duration) int {
			time.Sleep(d)
			ds.mu.Lock()
			defer ds.mu.Unlock()
			return len(ds.all)
		}

		if n := countAfter(time.Hour); n != 2 {
			t.Errorf("got %d downloads during the pull; want 2 (the requested layer and the prefetched layer)", n)
		}

		lower.discard()
		if n := countAfter(2 * prefetchTTL); n != 0 {
			t.Errorf("%d downloads remain after the prefetch TTL expired; want 0", n)
		}
	})
}
