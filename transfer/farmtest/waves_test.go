package farmtest

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Once several hosts have a small blob, they supply later waves, so that its owner is not a bottleneck.
func TestLaterWavesUseHolders(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 4 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 7})
		owner := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1:5]...)
		time.Sleep(15 * time.Second) // wait for the swarms to close

		before := owner.Transfer().SentBytes
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[5:]...)
		if sent := owner.Transfer().SentBytes - before; sent > size/2 {
			t.Errorf("owner sent %d bytes to the second wave; want at most %d", sent, size/2)
		}
	})
}

// A host does not wait for holders that have failed but are still alive according to gossip.
func TestPullSkipsUnreachableHolders(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 4*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1:4]...)
		time.Sleep(15 * time.Second) // wait for the swarms to close
		for _, n := range f.Nodes[1:4] {
			n.Host.Disconnect()
			defer n.Host.Reconnect()
		}

		began := time.Now()
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[4])
		testfarm.WantWithin(t, "the pull", time.Since(began), 500*time.Millisecond)
	})
}

// The hosts of a wave connect to each other, but must still fall back to the owner if all other holders have failed.
func TestWaveSkipsFailedHolders(t *testing.T) {
	for name, fail := range map[string]func(*testfarm.Farm, ...*testfarm.Node){
		"without power": (*testfarm.Farm).CutPower,
		"killed":        (*testfarm.Farm).Kill,
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 11})
				wave, holders := f.Nodes[1:7], f.Nodes[7:]
				d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 2*mib)
				testfarm.PullAt(t, testfarm.AppRepo, d, holders...)
				time.Sleep(time.Minute) // wait for the swarms to close

				firstLayer := testfarm.PutOwnedBy(t, f, f.Nodes[1], 500, 4*mib)
				testfarm.PullAt(t, testfarm.AppRepo, firstLayer, wave...)

				// Start the wave before gossip reports the failures.
				var failing sync.WaitGroup
				defer failing.Wait()
				failing.Go(func() { fail(f, holders...) })
				time.Sleep(time.Millisecond)

				began := time.Now()
				testfarm.PullAt(t, testfarm.AppRepo, d, wave...)
				testfarm.WantWithin(t, "the wave", time.Since(began), 500*time.Millisecond)
			})
		})
	}
}

// The owner also pushes pieces to a large wave that starts while the first host's swarm is still open.
func TestOwnerPushesPiecesSoonAfterFirstPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		owner := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, owner, 1, 8*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
		time.Sleep(time.Second)

		before := owner.Transfer().Scatters
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[2:]...)
		if owner.Transfer().Scatters == before {
			t.Error("owner pushed no pieces while 3 hosts pulled the blob; want at least one Scatter RPC")
		}
	})
}

// Every holder supplies a share of the later waves, not only the first hosts that pulled the blob.
func TestWavesSpreadUploadsEvenly(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, waveHosts = 4 * mib, 3
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 8 * waveHosts})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, size)
		for wave := range slices.Chunk(f.Nodes[1:], waveHosts) {
			testfarm.PullAt(t, testfarm.AppRepo, d, wave...)
			time.Sleep(10 * time.Second)
		}

		for _, n := range f.Nodes {
			if copies := float64(n.Transfer().SentBytes) / size; copies > 6 {
				t.Errorf("%s uploaded %.1f copies for 24 hosts; want at most 6", n.Name(), copies)
			}
		}
	})
}

// A host moves its requests away from a holder that is much slower than the others.
func TestPullMovesAwayFromSlowHolder(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 8*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1:4]...)
		time.Sleep(15 * time.Second) // wait for the swarms to close

		slow := simnet.LAN()
		slow.Up /= 50 // one piece takes 420 ms
		f.Nodes[1].Host.SetNetworkLink(slow)

		began := time.Now()
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[4])
		testfarm.WantWithin(t, "the pull", time.Since(began), 120*time.Millisecond) // 67 ms at the link's speed
	})
}

// A host that was offered only slow holders of a small blob falls back to the owner.
func TestPullLeavesHoldersThatAreAllSlow(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		owner, holders, puller := f.Nodes[0], f.Nodes[1:4], f.Nodes[4]
		earlier := testfarm.PutOwnedBy(t, f, owner, 500, 2*mib) // shows the puller how fast its link is
		testfarm.PullAt(t, testfarm.AppRepo, earlier, holders...)
		testfarm.PullAt(t, testfarm.AppRepo, earlier, puller)
		d := testfarm.PutOwnedBy(t, f, owner, 1, 6*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, holders...)
		time.Sleep(15 * time.Second) // wait for the swarms to close

		slow := simnet.LAN()
		slow.Up /= 50 // one piece takes 420 ms
		for _, n := range holders {
			n.Host.SetNetworkLink(slow)
		}

		began := time.Now()
		testfarm.PullAt(t, testfarm.AppRepo, d, puller)
		testfarm.WantWithin(t, "the pull", time.Since(began), 300*time.Millisecond) // 50 ms at the link's speed
	})
}

// Later waves use the holders in their own zone, so a blob still enters each zone only once (P11).
func TestWavesCrossZonesOnce(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, zones, waveHosts = 4 * mib, 3, 4
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4 * waveHosts, Change: func(i int, c *node.Config) {
			c.Zone = fmt.Sprint("zone", i%zones)
		}})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, size)
		for wave := range slices.Chunk(f.Nodes[1:], waveHosts) {
			testfarm.PullAt(t, testfarm.AppRepo, d, wave...)
			time.Sleep(10 * time.Second)
		}

		if copies := f.Sum(crossZoneBytes) / size; copies > zones-1 {
			t.Errorf("%.2f copies of the blob were sent between %d zones; want at most %d", copies, zones, zones-1)
		}
	})
}
