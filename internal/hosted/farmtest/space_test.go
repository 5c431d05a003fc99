package farmtest

import (
	"bytes"
	"net/http"
	"os"
	"testing"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// putLayer uploads size bytes with a Content-Length header.
func putLayer(app testfarm.HostedRepository, seed uint64, size int) testfarm.Reply {
	app.T.Helper()
	data := testfarm.RandomBytes(seed, size)
	return app.Do(http.MethodPut, testfarm.WithDigest(app.Start(), testfarm.Sum256(data)), bytes.NewReader(data))
}

// A layer whose announced size cannot fit must evict no cache, and must leave nothing that blocks the next push (P4).
func TestOversizedLayerChangesNothing(t *testing.T) {
	const mebi = 1 << 20
	for name, diskSizes := range map[string][]int64{
		"fits nowhere":       {3 * mebi},
		"fits on one server": {5*mebi + mebi/2, 3 * mebi, 3 * mebi},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: len(diskSizes), Change: func(_ int, c *node.Config) {
					c.Store.MinFreeBytes = 1
					c.Store.MinFreeFloor = 1
					c.Store.MinFreeHosted = 1
				}})
				cached := testfarm.PutBlob(t, f, 18200, mebi, "library/app")
				testfarm.PullAt(t, "docker.io/library/app", cached, f.Nodes...)
				for i, n := range f.Nodes {
					f.Eventually("the blob to be cached", func() bool {
						_, err := os.Stat(testfarm.BlobFile(n, cached))
						return err == nil
					})
					n.Disk.Resize(diskSizes[i])
				}
				app := testfarm.HostedAt(t, f.Nodes[0], "team/app")

				if r := putLayer(app, 18201, 4*mebi-1000); r.Status != http.StatusInsufficientStorage {
					t.Errorf("push of an oversized layer = %d %s; want 507", r.Status, r.Body)
				}
				for _, n := range f.Nodes {
					if _, err := os.Stat(testfarm.BlobFile(n, cached)); err != nil {
						t.Errorf("the failed push evicted the cache of %s: %v", n.Name(), err)
					}
				}

				if r := putLayer(app, 18202, 2*mebi); r.Status != http.StatusCreated {
					t.Errorf("next push = %d %s; want 201", r.Status, r.Body)
				}
			})
		})
	}
}
