package farmtest

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// If any node has kept half of a blob across a restart, the farm downloads only the missing half, even if the blob's
// owner has lost its own copy (P1).
func TestPartialBlobOnPeerIsReused(t *testing.T) {
	t.Parallel()
	for name, puller := range map[string]int{"owner pulls": 0, "partial holder pulls": 1, "third node pulls": 2} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
				nodes := []*testfarm.Node{f.Nodes[2], f.Nodes[1], f.Nodes[0]}
				owner, holder := nodes[0], nodes[1]
				d := testfarm.PutOwnedBy(t, f, owner, 1, size)

				pause := f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: http.MethodGet,
					Do:     hub.HangAt,
					At:     size / 2,
				})
				client := open(t, holder, testfarm.AppRepo, d)
				client.read(t, size/2)
				_ = client.conn.Close()

				holder.Stop()
				owner.Stop()
				err := errors.Join(f.Hub.ClearFault(pause),
					os.RemoveAll(filepath.Join(owner.Config.DataDir, "partial")))
				if err != nil {
					t.Fatal(err)
				}
				holder.Start()
				owner.Start()
				f.Settle()

				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, nodes[puller])
				if got := testfarm.UpstreamBytes(f, d) - before; got != size/2 {
					t.Errorf("upstream sent %d bytes; want %d (the missing half)", got, size/2)
				}
			})
		})
	}
}

// Little data is downloaded twice if a blob's owner reconnects after another node has taken over the download. The
// owner joins that node's swarm, although it considered the node unresponsive during the partition (P1, P3).
func TestTakeoverLimitsExtraTrafficIfOwnerReconnects(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 24 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Hub: hub.Config{Rate: 2 * mib}})
		d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		owner := f.Owner(d)

		wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)
		time.Sleep(2 * time.Second)
		owner.Host.Disconnect()
		time.Sleep(7 * time.Second)
		owner.Host.Reconnect()
		wait()

		// The owner loses the 1 MiB piece that it was reading, and up to 512 KiB in the connection's buffers.
		const limit = size + mib + mib/2
		if got := testfarm.UpstreamBytes(f, d); got > limit {
			t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most %d", got, size, limit)
		}
	})
}

// Nodes that pull the same blob form a tree with the blob's owner at its root. The remaining pulls must complete after
// the root and half of its 32 children crash (P1, P3).
func TestPullSurvivesCrashesInDistributionTree(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, children = 2 * mib, 32
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: children + 4})
		owner := f.Nodes[1]
		parents := f.Nodes[2 : 2+children/2]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		pause := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: size / 2})

		var survivors []*reader
		for _, n := range f.Others(owner) { // pull sequentially, so that the first 32 nodes become the root's children
			client := open(t, n, testfarm.AppRepo, d)
			client.read(t, size/2)
			if !slices.Contains(parents, n) {
				survivors = append(survivors, client)
			}
		}

		f.Kill(parents...)
		f.Kill(owner)
		if err := f.Hub.ClearFault(pause); err != nil {
			t.Fatal(err)
		}

		for _, client := range survivors {
			client.read(t, size/2)
			if client.digest() != d.String() {
				t.Errorf("response digest = %s; want %s", client.digest(), d)
			}
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// The owner accepts its successor as a direct child even if it already has 32 children. The successor therefore detects
// the owner's failure at the same time as the other children, and takes over without a further delay (P1, P3).
func TestTakeoverIsPromptIfSuccessorRegistersLast(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 16 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 35, Hub: hub.Config{Rate: 16 * mib}})
		owner := f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		successor := f.Successor(d)
		time.Sleep(time.Minute) // wait for the ring to settle

		wait := testfarm.StartPulls(t, func(n *testfarm.Node) error {
			if n == successor {
				time.Sleep(100 * time.Millisecond)
			}
			return n.Pull(t.Context(), testfarm.AppRepo, d)
		}, f.Others(owner)...)
		time.Sleep(500 * time.Millisecond)
		f.CutPower(owner)

		took := wait()
		testfarm.WantWithin(t, "pull", took, 3200*time.Millisecond)
		if copies := float64(testfarm.UpstreamBytes(f, d)) / size; copies > 1.15 {
			t.Errorf("upstream sent %.2f copies of the blob; want at most 1.15", copies)
		}
	})
}
