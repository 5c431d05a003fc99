package farmtest

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Nodes that join, leave or restart during a download cause neither failed pulls on other nodes nor repeated downloads.
func TestPullSurvivesMembershipChanges(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 24 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 5, Change: func(_ int, c *node.Config) {
			c.StopGrace = 50 * time.Millisecond
		}})

		d := testfarm.PutBlob(t, f, 600, size, "library/change")
		testfarm.SlowDown(f, d, 4*mib)
		// The upstream withholds the last quarter of the blob until all membership changes are complete.
		halted := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     size * 3 / 4,
		})

		owner := f.Owner(d)
		others := f.Others(owner)
		restarted := others[0]
		left := others[1]
		stay := append([]*testfarm.Node{owner}, others[2:]...)

		pulls := make(chan error, len(stay)+1)
		for _, n := range stay {
			go func() { pulls <- n.Pull(t.Context(), "library/change", d) }()
		}
		for _, n := range []*testfarm.Node{restarted, left} {
			go func() { _ = n.Pull(t.Context(), "library/change", d) }() // may fail when the node stops
		}
		f.Eventually("the download to reach 25%", func() bool { return testfarm.UpstreamBytes(f, d) > size/4 })

		joined := f.Add(func(*node.Config) {})
		left.Stop()
		restarted.Restart()
		if got := testfarm.UpstreamBytes(f, d); got == size {
			t.Error("download completed before the membership changes; want it still in progress")
		}

		if err := f.Hub.ClearFault(halted); err != nil {
			t.Fatal(err)
		}
		go func() { pulls <- joined.Pull(t.Context(), "library/change", d) }()
		if err := restarted.Pull(t.Context(), "library/change", d); err != nil {
			t.Error(err)
		}
		for range len(stay) + 1 {
			if err := <-pulls; err != nil {
				t.Error(err)
			}
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}

		left.Start()
		if err := left.Pull(t.Context(), "library/change", d); err != nil {
			t.Error(err)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes after the stopped node rejoined; want %d", got, size)
		}
	})
}

func TestTakeoverWhenOwnerStopsDuringDownload(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 24 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		d := testfarm.PutBlob(t, f, 601, size, "library/stopped")
		halted := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     size / 2,
		})

		owner := f.Owner(d)
		others := f.Others(owner)
		pulls := make(chan error, len(others))
		for _, n := range others {
			go func() { pulls <- n.Pull(t.Context(), "library/stopped", d) }()
		}
		for _, n := range others { // pieces that only the owner has would be lost when it stops
			f.Eventually("the other nodes to receive half of the blob", func() bool {
				return n.MustStatus().Store.PartialBytes >= size/2-mib
			})
		}

		owner.Stop()
		if err := f.Hub.ClearFault(halted); err != nil {
			t.Fatal(err)
		}
		for range others {
			if err := <-pulls; err != nil {
				t.Error(err)
			}
		}

		if got := testfarm.UpstreamBytes(f, d); got > size+4*mib {
			t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 4 MiB extra", got, size)
		}
		t.Logf("upstream sent %.3f copies of the blob", float64(testfarm.UpstreamBytes(f, d))/size)
	})
}

func TestPartialBlobResumesAfterRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 16 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) { c.StopGrace = 1 }})
		n := f.Nodes[0]
		d := testfarm.PutBlob(t, f, 602, size, "library/partial")
		fault := f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.HangAt,
			At:     size / 2,
		})

		open(t, n, "library/partial", d).read(t, size/2-mib) // the restart aborts this response
		n.Restart()
		if err := f.Hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}

		if err := n.Pull(t.Context(), "library/partial", d); err != nil {
			t.Fatal(err)
		}
		// Verified pieces survive the restart. Allow for the piece in transit and for data lost in socket buffers.
		if got := testfarm.UpstreamBytes(f, d); got > size+3*mib {
			t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 3 MiB extra", got, size)
		}
		t.Logf("upstream sent %.3f copies of the blob", float64(testfarm.UpstreamBytes(f, d))/size)
	})
}

func TestCacheSurvivesDamagedIndex(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		i := testfarm.PutImage(t, f, 610, "library/index", "latest", 3*mib, 3000)
		if err := testfarm.PullImage(t.Context(), n, "library/index", "latest"); err != nil {
			t.Fatal(err)
		}
		testfarm.AwaitBlobs(f, n, i)

		path := filepath.Join(n.Config.DataDir, "index.db")
		for name, damage := range map[string]func() error{
			"deleted":   func() error { return os.Remove(path) },
			"truncated": func() error { return os.Truncate(path, 5000) },
			"corrupt":   func() error { return os.WriteFile(path, testfarm.RandomBytes(611, 64<<10), 0o600) },
			"empty":     func() error { return os.Truncate(path, 0) },
		} {
			n.Stop()
			if err := damage(); err != nil {
				t.Fatal(err)
			}

			before := f.Hub.Stats()
			n.Start()
			if err := testfarm.PullImage(t.Context(), n, "library/index", i.Digest.String()); err != nil {
				t.Errorf("PullImage() with %s index = %v; want nil", name, err)
			}
			after := f.Hub.Stats()
			if after.BlobBytes != before.BlobBytes || after.ManifestGets != before.ManifestGets {
				t.Errorf("after a restart with %s index, upstream resent %d bytes and %d manifests; want none", name,
					after.BlobBytes-before.BlobBytes, after.ManifestGets-before.ManifestGets)
			}
		}
	})
}

// corruptByte changes one byte of a file.
func corruptByte(t *testing.T, path string, at int64) {
	t.Helper()
	if err := os.Chmod(path, 0o644); err != nil {
		t.Fatal(err)
	}
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = file.Close() }()

	b := make([]byte, 1)
	if _, err := file.ReadAt(b, at); err != nil {
		t.Fatal(err)
	}
	if _, err := file.WriteAt([]byte{^b[0]}, at); err != nil {
		t.Fatal(err)
	}
}

func TestCorruptBlobIsRepairedOnRead(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		nodes    int
		size     int
		at       int64
		upstream int64 // maximum number of bytes that the repair may download
	}{
		"middle byte from peer":     {3, 6 * mib, 3*mib + 7, 0},
		"last byte from peer":       {3, 6*mib + 9, 6*mib + 8, 0},
		"small blob from peer":      {3, 3000, 100, 0},
		"middle byte from upstream": {1, 6 * mib, 3*mib + 7, mib},
		"first byte from upstream":  {1, 6 * mib, 0, mib},
		"small blob from upstream":  {1, 3000, 100, 3000},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: c.nodes})
				d := testfarm.PutBlob(t, f, 620+uint64(c.size), c.size, "library/rot")
				testfarm.PullAt(t, "library/rot", d, f.Nodes...)

				n := f.Nodes[0]
				f.Eventually("the blob to be written to disk",
					func() bool { _, err := os.Stat(testfarm.BlobFile(n, d)); return err == nil })
				n.Stop()
				corruptByte(t, testfarm.BlobFile(n, d), c.at)
				n.Start()
				if c.nodes > 1 {
					f.Settle()
				}

				for range 2 {
					if err := n.Pull(t.Context(), "library/rot", d); err != nil {
						t.Error(err)
					}
				}
				if got := testfarm.UpstreamBytes(f, d) - int64(c.size); got > c.upstream {
					t.Errorf("repair downloaded %d bytes from the upstream; want at most %d", got, c.upstream)
				}
			})
		})
	}
}

func TestCorruptBlobDoesNotSpreadToPeers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 6 * mib
		d := testfarm.PutBlob(t, f, 630, size, "library/passed")
		owner := f.Owner(d)

		testfarm.PullAt(t, "library/passed", d, owner)
		f.Eventually("the blob to be written to disk",
			func() bool { _, err := os.Stat(testfarm.BlobFile(owner, d)); return err == nil })

		owner.Stop()
		corruptByte(t, testfarm.BlobFile(owner, d), 4*mib+1)
		owner.Start()
		f.Settle()

		testfarm.PullAt(t, "library/passed", d, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, d); got > size+mib {
			t.Errorf("upstream sent %d bytes; want at most %d (the blob plus one piece)", got, size+mib)
		}
	})
}
