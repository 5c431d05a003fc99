package farmtest

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

func TestRollingDeployAvoidsDuplicatePieces(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, clearOwners := range map[string]bool{"cached on owners": false, "evicted from owners": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const layers, size, rate = 4, 10 * mib, 100 * testfarm.Mbit
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
				for _, n := range f.Nodes {
					n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate, Delay: simnet.LAN().Delay})
				}

				owners, hosts := f.Nodes[:2], f.Nodes[2:]
				var blobs []oci.Digest
				for seed := range uint64(layers) {
					blobs = append(blobs, testfarm.PutOwnedBy(t, f, owners[seed%2], seed, size))
				}

				for i, n := range hosts {
					before := n.Host.Received()
					took := testfarm.StartPulls(t, parallelPulls(t, blobs), n)()
					time.Sleep(5 * time.Second) // wait for the swarms to close

					copies := float64(n.Host.Received()-before) / (layers * size)
					t.Logf("host %d received %.3f times the total layer size in %v", i, copies, took)
					if copies > 1.05 {
						t.Errorf("host %d received %.3f times the total layer size; want at most 1.05 times", i, copies)
					}
					testfarm.WantWithin(t, "the pull", took, testfarm.TimeFor(layers*size, rate)*5/4)

					if i == 0 && clearOwners {
						emptyCaches(t, f, owners...)
					}
				}
			})
		})
	}
}

func emptyCaches(t *testing.T, f *testfarm.Farm, nodes ...*testfarm.Node) {
	t.Helper()
	for _, n := range nodes {
		n.Stop()
		testfarm.NoError(t, os.RemoveAll(filepath.Join(n.Config.DataDir, "blobs")))
		n.Start()
	}
	f.Settle()
	time.Sleep(time.Minute) // wait for the holders to announce their blobs again
}

// A blob's owner pushes pieces to the hosts that are pulling it if they outnumber the hosts that already have it. This
// happens, for example, when one canary host has pulled the blob before the rest of the farm.
func TestOwnerPushesPiecesWhenMostHostsLackBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		owner := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, owner, 1, 8*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
		time.Sleep(10 * time.Second) // wait for the swarms to close

		before := owner.Transfer().Scatters
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[2:]...)
		if owner.Transfer().Scatters == before {
			t.Error("owner pushed no pieces while 3 hosts pulled the blob; want at least one Scatter RPC")
		}
	})
}
