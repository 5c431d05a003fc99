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

// removeData removes the given files and directories from a node's data directory.
func removeData(t *testing.T, n *testfarm.Node, names ...string) {
	t.Helper()
	for _, name := range names {
		testfarm.NoError(t, os.RemoveAll(filepath.Join(n.Config.DataDir, name)))
	}
}

// pullAndStore pulls a blob, and waits until the node has it on disk.
func pullAndStore(t *testing.T, f *testfarm.Farm, n *testfarm.Node, repo string, d oci.Digest) {
	t.Helper()
	testfarm.PullAt(t, repo, d, n)
	f.Eventually("the blob to be written to disk", func() bool {
		_, err := os.Stat(testfarm.BlobFile(n, d))
		return err == nil
	})
}

// An operator may delete any part of the cache without stopping the node (P9).
func TestCacheRecoversFromDeletedDirectories(t *testing.T) {
	testsize.Heavy(t)
	for name, row := range map[string]struct {
		deleted   []string
		wantBlobs float64 // number of blobs that remain cached
	}{
		"partial directory": {[]string{"partial"}, 1},
		"blobs directory":   {[]string{"blobs"}, 0},
		"sha256 directory":  {[]string{"blobs/sha256"}, 0},
		"entire cache":      {[]string{"partial", "blobs", "uploads", "index.db"}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const repo = "library/deleted"
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				n := f.Nodes[0]
				old := testfarm.PutBlob(t, f, 145_000, 3*mib, repo)
				pullAndStore(t, f, n, repo, old)
				time.Sleep(time.Minute) // wait for the swarm to close

				removeData(t, n, row.deleted...)
				f.Eventually("p2pd_cache_blobs to match the number of blobs on disk", func() bool {
					return n.Metric("p2pd_cache_blobs") == row.wantBlobs
				})

				for _, d := range []oci.Digest{
					testfarm.PutBlob(t, f, 145_001, 3*mib, repo),
					testfarm.PutBlob(t, f, 145_002, 3000, repo), old,
				} {
					pullAndStore(t, f, n, repo, d)
				}

				testfarm.HostedAt(t, n, "app").PushSmallImage(145_003, "1")
				if alarms := n.MustStatus().Alarms; len(alarms) > 0 {
					t.Errorf("alarms = %q; want none", alarms)
				}
			})
		})
	}
}

// If a partial blob is deleted during a pull, the node serves the client from the open file. The next pull stores the
// blob (P9).
func TestPullSurvivesDeletedPartialBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const repo, size = "library/deleted", 8 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		d := testfarm.PutBlob(t, f, 145_010, size, repo)
		halted := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     4 * mib,
		})

		r := open(t, n, repo, d)
		r.read(t, 1)
		removeData(t, n, "partial")
		testfarm.NoError(t, f.Hub.ClearFault(halted))
		if r.read(t, size-1); r.digest() != d.String() {
			t.Errorf("response digest = %s; want %s", r.digest(), d)
		}

		time.Sleep(time.Minute) // wait for the swarm to close
		pullAndStore(t, f, n, repo, d)
		if alarms := n.MustStatus().Alarms; len(alarms) > 0 {
			t.Errorf("alarms = %q; want none", alarms)
		}
	})
}

// Pushing a cached blob whose file has been deleted must write the file again. The stale cache entry does not count as
// a replica (P5, P9).
func TestPushRestoresDeletedBlobFile(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		data := testfarm.RandomBytes(145_020, 3000)
		d := testfarm.PutData(t, f, "library/deleted", data)
		pullAndStore(t, f, n, "library/deleted", d)

		testfarm.NoError(t, os.Remove(testfarm.BlobFile(n, d)))
		testfarm.HostedAt(t, n, "app").Blob(data)
		if _, err := os.Stat(testfarm.BlobFile(n, d)); err != nil {
			t.Errorf("Stat(blob file) after push = %v; want nil", err)
		}
	})
}
