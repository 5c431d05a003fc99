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

// These tests show that the file of an interrupted download proves nothing (P2, P3).

// wrongByte makes the upstream send one wrong byte in the first piece of a blob, once.
func wrongByte(f *testfarm.Farm) {
	f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: 100, Count: 1})
}

// leavePartial makes the nodes pull the first bytes of a blob, and restarts them.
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

func TestAPieceThatRottedInAPartialFileIsFetchedAgain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, rotten = 8 * mib, 6 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, d := f.Nodes[0], testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		leavePartial(t, f, d, size-mib, n)
		file, err := os.OpenFile(partialFile(t, n, d), os.O_WRONLY, 0)
		testfarm.NoError(t, err)
		_, err = file.WriteAt([]byte("rot"), rotten)
		testfarm.NoError(t, err)
		testfarm.NoError(t, file.Close())

		n.Disk.DelayReads(100 * time.Millisecond) // the last piece arrives before the old ones are checked
		before := testfarm.UpstreamBytes(f, d)
		testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), n)(), maxDelay)
		if got := testfarm.UpstreamBytes(f, d) - before; got != 2*mib {
			t.Errorf("upstream sent %d bytes; want the missing piece and the rotten one", got)
		}
	})
}

func TestAWrongPartialFileLosesAgainstAHolder(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		unlucky := f.Nodes[3]
		d := testfarm.PutOwnedBy(t, f, unlucky, 1, 4*mib)
		wrongByte(f)
		leavePartial(t, f, d, 2*mib, unlucky)
		unlucky.Stop()
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(unlucky)...)
		unlucky.Start()
		f.Settle()

		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusServiceUnavailable})
		testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), unlucky)(), maxDelay)
	})
}

func TestWrongPartialFilesCostNoPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		withFile    int // hosts, beginning with the owner
		ownerLostIt bool
		theyPull    bool
	}{
		"on the idle owner":     {withFile: 1},
		"on another idle host":  {withFile: 2, ownerLostIt: true},
		"on three pulling ones": {withFile: 3, theyPull: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, part = 4 * mib, 3 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
				owner, withFile := f.Nodes[1], f.Nodes[1:1+c.withFile]
				d := testfarm.PutOwnedBy(t, f, owner, 1, size)
				wrongByte(f)
				leavePartial(t, f, d, part, withFile...)
				if c.ownerLostIt {
					owner.Stop()
					testfarm.NoError(t, os.RemoveAll(filepath.Join(owner.Config.DataDir, "partial")))
					owner.Start()
					f.Settle()
				}
				pulling := f.Others(withFile...)
				if c.theyPull {
					pulling = f.Nodes
				}

				f.Hub.SetRate(2 * mib)
				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, pulling...)
				if got := testfarm.UpstreamBytes(f, d) - before; got != size-part+size {
					t.Errorf("upstream sent %d bytes; want the %d that refute the file, and one copy", got, size-part)
				}
			})
		})
	}
}

// A client cannot wait for the digest for as long as a large download takes, so it gets the old pieces unproven.
func TestAWrongPartialFileOfALongDownloadCostsOneResponse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		n := f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 4*mib)
		wrongByte(f)
		leavePartial(t, f, d, 2*mib, f.Nodes...)

		f.Hub.SetRate(mib / 32)
		start := time.Now()
		client := open(t, n, testfarm.AppRepo, d)
		client.read(t, 1)
		testfarm.WantWithin(t, "the first byte", time.Since(start), 20*time.Second)
		if _, err := io.Copy(io.Discard, client.body); err == nil {
			t.Errorf("the client got a complete response with %s; want it aborted", client.digest())
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
	})
}

func TestAPassThroughDeletesThePartialFileThatItRefutes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{Rate: mib}})
		n, d := f.Nodes[0], testfarm.PutBlob(t, f, 1, 4*mib, testfarm.AppRepo)
		wrongByte(f)
		client := open(t, n, testfarm.AppRepo, d)
		client.read(t, mib)
		time.Sleep(1500 * time.Millisecond) // the node saves its list once a second
		n.Disk.Fill()
		if _, err := io.Copy(io.Discard, client.body); err == nil {
			t.Errorf("the client got a complete response with %s; want it aborted", client.digest())
		}
		n.Disk.Repair()
		f.Eventually("no partial blob", func() bool { return n.MustStatus().Store.PartialBytes == 0 })
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
	})
}

// The blob was whole, and its commit waits for the disk (P3).
func TestAPieceThatIsLostBeforeTheCommitIsFetchedAgain(t *testing.T) {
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

// Each root in turn could continue the same wrong file.
func TestWrongFilesOnManyIdleHostsCostOneResponse(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
		withFile := f.Nodes[1:5]
		d := testfarm.PutOwnedBy(t, f, withFile[0], 1, 4*mib)
		wrongByte(f)
		leavePartial(t, f, d, 2*mib, withFile...)

		f.Hub.SetRate(mib / 12)
		testfarm.StartPulls(t, func(n *testfarm.Node) error {
			_ = n.Pull(t.Context(), testfarm.AppRepo, d)
			return n.Pull(t.Context(), testfarm.AppRepo, d)
		}, f.Others(withFile...)...)()
	})
}

// A failing disk loses a piece, and then takes no more (P3).
func TestAResponseOutlivesALostPieceAndThenAFullDisk(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, d := f.Nodes[0], testfarm.PutBlob(t, f, 1, 16*mib, testfarm.AppRepo)
		n.Disk.DelaySyncs(3 * time.Second)
		slow := open(t, n, testfarm.AppRepo, d)
		slow.read(t, 1000)
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
		testfarm.NoError(t, os.Truncate(partialFile(t, n, d), 15*mib))
		n.Disk.Fill()
		for range 2 { // these clients find the damage
			_ = n.Pull(t.Context(), testfarm.AppRepo, d)
		}
		if _, err := io.Copy(io.Discard, slow.body); err != nil || slow.digest() != d.String() {
			t.Errorf("the slow client got %s, %v; want %s", slow.digest(), err, d)
		}
	})
}
