package farmtest

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// deleteBelow deletes files and directories in the data directory of a node.
func deleteBelow(t *testing.T, n *testfarm.Node, names ...string) {
	t.Helper()
	for _, name := range names {
		testfarm.NoError(t, os.RemoveAll(filepath.Join(n.Config.DataDir, name)))
	}
}

// pullAndStore pulls a blob, and waits until the node has it on disk.
func pullAndStore(t *testing.T, f *testfarm.Farm, n *testfarm.Node, repo string, d oci.Digest) {
	t.Helper()
	testfarm.PullAt(t, repo, d, n)
	f.Eventually("the blob on disk", func() bool {
		_, err := os.Stat(testfarm.BlobFile(n, d))
		return err == nil
	})
}

// An operator may delete any part of the cache without stopping the node (P9).
func TestANodeCachesAgainAfterItsDirectoriesAreDeleted(t *testing.T) {
	testsize.Heavy(t)
	for name, row := range map[string]struct {
		deleted []string
		left    float64 // blobs
	}{
		"partial":       {[]string{"partial"}, 1},
		"blobs":         {[]string{"blobs"}, 0},
		"one algorithm": {[]string{"blobs/sha256"}, 0},
		"everything":    {[]string{"partial", "blobs", "uploads", "index.db"}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const repo = "library/deleted"
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				n, old := f.Nodes[0], testfarm.PutBlob(t, f, 145_000, 3*mib, repo)
				pullAndStore(t, f, n, repo, old)
				time.Sleep(time.Minute) // the swarm has ended

				deleteBelow(t, n, row.deleted...)
				f.Eventually("a count of only the blobs on disk", func() bool {
					return n.Metric("p2pd_cache_blobs") == row.left
				})
				for _, d := range []oci.Digest{
					testfarm.PutBlob(t, f, 145_001, 3*mib, repo),
					testfarm.PutBlob(t, f, 145_002, 3000, repo), old,
				} {
					pullAndStore(t, f, n, repo, d)
				}
				testfarm.HostedAt(t, n, "app").Small(145_003, "1")
				if alarms := n.MustStatus().Alarms; len(alarms) > 0 {
					t.Errorf("alarms = %q; want none", alarms)
				}
			})
		})
	}
}

// The client is served from the open file, and the next pull stores the blob (P9).
func TestAPullOutlivesTheDeletionOfItsPartialBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const repo, size = "library/deleted", 8 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, d := f.Nodes[0], testfarm.PutBlob(t, f, 145_010, size, repo)
		halted := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     4 * mib,
		})
		r := open(t, n, repo, d)
		r.read(t, 1)
		deleteBelow(t, n, "partial")
		testfarm.NoError(t, f.Hub.ClearFault(halted))
		if r.read(t, size-1); r.digest() != d.String() {
			t.Errorf("the client got %s; want %s", r.digest(), d)
		}
		time.Sleep(time.Minute) // the swarm has ended
		pullAndStore(t, f, n, repo, d)
		if alarms := n.MustStatus().Alarms; len(alarms) > 0 {
			t.Errorf("alarms = %q; want none", alarms)
		}
	})
}

// The node must not take the deleted file for its replica (P5, P9).
func TestAPushIsStoredRightAfterItsCachedCopyWasDeleted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, data := f.Nodes[0], testfarm.RandomBytes(145_020, 3000)
		d := testfarm.PutData(t, f, "library/deleted", data)
		pullAndStore(t, f, n, "library/deleted", d)
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(n, d)))
		testfarm.HostedAt(t, n, "app").Blob(data)
		if _, err := os.Stat(testfarm.BlobFile(n, d)); err != nil {
			t.Errorf("after the push: %v; want the blob on disk", err)
		}
	})
}
