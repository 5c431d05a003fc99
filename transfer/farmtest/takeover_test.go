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

// A node has half of a blob from before its restart, and the owner has lost its disk (P1).
func TestPiecesOfAnEarlierRunAreNotFetchedAgain(t *testing.T) {
	t.Parallel()
	for name, puller := range map[string]int{"the owner pulls": 0, "that node pulls": 1, "a third node pulls": 2} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
				nodes := []*testfarm.Node{f.Nodes[2], f.Nodes[1], f.Nodes[0]}
				owner, half := nodes[0], nodes[1]
				d := testfarm.PutOwnedBy(t, f, owner, 1, size)
				pause := f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: http.MethodGet,
					Do:     hub.HangAt,
					At:     size / 2,
				})
				client := open(t, half, testfarm.AppRepo, d)
				client.read(t, size/2)
				_ = client.conn.Close()
				half.Stop()
				owner.Stop()
				if err := errors.Join(f.Hub.ClearFault(pause),
					os.RemoveAll(filepath.Join(owner.Config.DataDir, "partial"))); err != nil {
					t.Fatal(err)
				}
				half.Start()
				owner.Start()
				f.Settle()
				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, nodes[puller])
				if got := testfarm.UpstreamBytes(f, d) - before; got != size/2 {
					t.Errorf("upstream sent %d bytes; want the %d that no node had", got, size/2)
				}
			})
		})
	}
}

// The owner comes back while its successor reads. What it had requested and not passed on is read twice (P1, P3).
func TestAnOwnerThatReturnsReadsOnlyWhatNobodyHas(t *testing.T) {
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
		if got := testfarm.UpstreamBytes(f, d); got > size*3/2 {
			t.Errorf("upstream sent %d bytes of a blob of %d", got, size)
		}
	})
}

// An owner serves 32 registrations, and delegates later ones to these nodes (P1, P3).
func TestALargeSwarmOutlivesParentsAndThenItsRoot(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, children = 2 * mib, 32
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: children + 4})
		owner, parents := f.Nodes[1], f.Nodes[2:2+children/2]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		pause := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: size / 2})
		var survivors []*reader
		for _, n := range f.Others(owner) { // one after the other, so the last ones are delegated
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
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}
