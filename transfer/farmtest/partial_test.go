package farmtest

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests check that nodes do not trust the partial file left by an interrupted download (P2, P3).

// corruptNextDownload makes the upstream corrupt one byte in the first piece of the next blob that it sends.
func corruptNextDownload(f *testfarm.Farm) {
	f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: 100, Count: 1})
}

// leavePartial leaves a partial file on each node by pulling the start of a blob and then restarting the node.
func leavePartial(t *testing.T, f *testfarm.Farm, d oci.Digest, bytes int64, nodes ...*testfarm.Node) {
	t.Helper()
	pause := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: bytes})
	for _, n := range nodes {
		client := open(t, n, testfarm.AppRepo, d)
		client.read(t, bytes)
		_ = client.conn.Close()
	}

	for _, n := range slices.Backward(nodes) {
		n.Stop()
	}
	testfarm.NoError(t, f.Hub.ClearFault(pause))

	for _, n := range nodes {
		n.Start()
		if got := n.MustStatus().Store.PartialBytes; got != bytes {
			t.Fatalf("%s has %d bytes of the blob; want %d", n.Name(), got, bytes)
		}
	}
	f.Settle()
}

func partialFile(t *testing.T, n *testfarm.Node, d oci.Digest) string {
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(n.Config.DataDir, "partial", "*"+d.Hex()+".data"))
	if len(paths) != 1 {
		t.Fatalf("partial files = %q; want one", paths)
	}
	return paths[0]
}

func TestCorruptPieceInPartialFileIsDownloadedAgain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, corruptAt = 8 * mib, 6 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		leavePartial(t, f, d, size-mib, n)

		file, err := os.OpenFile(partialFile(t, n, d), os.O_WRONLY, 0)
		testfarm.NoError(t, err)
		_, err = file.WriteAt([]byte("rot"), corruptAt)
		testfarm.NoError(t, err)
		testfarm.NoError(t, file.Close())

		n.Disk.DelayReads(100 * time.Millisecond) // make the last piece arrive before the stored pieces are verified
		before := testfarm.UpstreamBytes(f, d)
		testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), n)(), maxDelay)
		if got := testfarm.UpstreamBytes(f, d) - before; got != 2*mib {
			t.Errorf("upstream sent %d bytes; want 2 MiB (one missing and one corrupt piece)", got)
		}
	})
}

func TestCorruptPartialFileIsReplacedFromPeer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		victim := f.Nodes[3]
		d := testfarm.PutOwnedBy(t, f, victim, 1, 4*mib)
		corruptNextDownload(f)
		leavePartial(t, f, d, 2*mib, victim)

		victim.Stop()
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(victim)...)
		victim.Start()
		f.Settle()

		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusServiceUnavailable})
		testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), victim)(), maxDelay)
	})
}

func TestCorruptPartialFileDoesNotFailPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		withFile      int // number of hosts with a corrupt partial file, starting with the owner
		deleteOnOwner bool
		allPull       bool
	}{
		"file on idle owner":           {withFile: 1},
		"file on idle peer":            {withFile: 2, deleteOnOwner: true},
		"files on three pulling hosts": {withFile: 3, allPull: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, part = 4 * mib, 3 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
				owner := f.Nodes[1]
				withFile := f.Nodes[1 : 1+c.withFile]
				d := testfarm.PutOwnedBy(t, f, owner, 1, size)
				corruptNextDownload(f)
				leavePartial(t, f, d, part, withFile...)

				if c.deleteOnOwner {
					owner.Stop()
					testfarm.NoError(t, os.RemoveAll(filepath.Join(owner.Config.DataDir, "partial")))
					owner.Start()
					f.Settle()
				}
				pulling := f.Others(withFile...)
				if c.allPull {
					pulling = f.Nodes
				}

				f.Hub.SetRate(2 * mib)
				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, pulling...)
				if got := testfarm.UpstreamBytes(f, d) - before; got != size-part+size {
					t.Errorf("upstream sent %d bytes; want the missing %d bytes plus one full copy", got, size-part)
				}
			})
		})
	}
}

// If a slow download resumes from a corrupt partial file, the first response is aborted and the next pull succeeds.
// The node has to send the stored data before it can verify the digest, because the client would otherwise time out.
func TestCorruptPartialFileAbortsOnlyFirstSlowPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		n := f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 4*mib)
		corruptNextDownload(f)
		leavePartial(t, f, d, 2*mib, f.Nodes...)

		f.Hub.SetRate(mib / 32)
		start := time.Now()
		client := open(t, n, testfarm.AppRepo, d)
		client.read(t, 1)
		testfarm.WantWithin(t, "receiving the first byte", time.Since(start), 20*time.Second)

		if _, err := io.Copy(io.Discard, client.body); err == nil {
			t.Errorf("response completed with digest %s; want it aborted", client.digest())
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
	})
}

func TestCorruptPartialFileIsDeletedAfterDiskFillsUp(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{Rate: mib}})
		n := f.Nodes[0]
		d := testfarm.PutBlob(t, f, 1, 4*mib, testfarm.AppRepo)
		corruptNextDownload(f)

		client := open(t, n, testfarm.AppRepo, d)
		client.read(t, mib)
		time.Sleep(1500 * time.Millisecond) // the node saves its piece list once per second

		n.Disk.Fill()
		if _, err := io.Copy(io.Discard, client.body); err == nil {
			t.Errorf("response completed with digest %s; want it aborted", client.digest())
		}

		n.Disk.Repair()
		f.Eventually("the partial blob to be removed", func() bool { return n.MustStatus().Store.PartialBytes == 0 })
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
	})
}

// If a downloaded file is truncated before it is committed to the cache, the node fetches the lost piece again (P3).
func TestPullSurvivesFileTruncationBeforeCommit(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		owner := f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, owner, 1, 3*mib)
		owner.Disk.DelaySyncs(time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)

		testfarm.NoError(t, os.Truncate(partialFile(t, owner, d), 2*mib))
		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes[0])()
		testfarm.WantWithin(t, "the pull", took, maxBadHostDelay)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
	})
}

// A client's second pull must succeed even if several idle hosts have the same corrupt partial file, from which each of
// them could resume the download.
func TestCorruptPartialFileOnManyHostsDoesNotFailRetry(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
		withFile := f.Nodes[1:5]
		d := testfarm.PutOwnedBy(t, f, withFile[0], 1, 4*mib)
		corruptNextDownload(f)
		leavePartial(t, f, d, 2*mib, withFile...)

		f.Hub.SetRate(mib / 12)
		testfarm.StartPulls(t, func(n *testfarm.Node) error {
			_ = n.Pull(t.Context(), testfarm.AppRepo, d)
			return n.Pull(t.Context(), testfarm.AppRepo, d)
		}, f.Others(withFile...)...)()
	})
}

// A response in progress completes even if the blob's file is truncated and the disk then fills up (P3).
func TestPullSurvivesFileTruncationOnFullDisk(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		d := testfarm.PutBlob(t, f, 1, 16*mib, testfarm.AppRepo)
		n.Disk.DelaySyncs(3 * time.Second)
		slow := open(t, n, testfarm.AppRepo, d)
		slow.read(t, 1000)
		testfarm.PullAt(t, testfarm.AppRepo, d, n)

		testfarm.NoError(t, os.Truncate(partialFile(t, n, d), 15*mib))
		n.Disk.Fill()
		for range 2 { // these pulls make the node detect the truncated file
			_ = n.Pull(t.Context(), testfarm.AppRepo, d)
		}

		if _, err := io.Copy(io.Discard, slow.body); err != nil || slow.digest() != d.String() {
			t.Errorf("slow client got digest %s, error %v; want %s", slow.digest(), err, d)
		}
	})
}
