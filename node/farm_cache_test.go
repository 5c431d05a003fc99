//go:build !race

package node_test

import (
	"context"
	"log/slog"
	"net/http"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A farm downloads each layer from the upstream only once, even when it runs without a catalog (P1).
func TestCacheWorksWithoutCatalog(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		f.Open = func(ctx context.Context, cfg node.Config, log *slog.Logger) (testfarm.Daemon, error) {
			return node.OpenCache(ctx, cfg, log)
		}

		f.Add(nil)
		f.AddAgent(nil)
		f.AddAgent(nil)
		f.Eventually("all nodes to join the ring", func() bool {
			return !slices.ContainsFunc(f.Nodes, func(n *testfarm.Node) bool {
				_, members := n.Ring()
				return members != len(f.Nodes)
			})
		})

		layer := testfarm.PutImage(t, f, 5001, "library/app", "1", 8<<20).Layers[0]
		for _, n := range f.Nodes {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "library/app", "1"))
		}
		if got := testfarm.UpstreamBytes(f, layer.Digest); got != layer.Size {
			t.Errorf("upstream sent %d bytes; want %d (one copy of the layer)", got, layer.Size)
		}

		push := f.Nodes[0].Request(t.Context(), http.MethodPost, "farm.internal/app/blobs/uploads/")
		if push.Status != http.StatusMethodNotAllowed {
			t.Errorf("push returned status %d; want 405", push.Status)
		}
	})
}
