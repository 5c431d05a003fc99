package farmtest

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	// sampleSize is the number of members that a node queries for a blob when the owner is unavailable.
	sampleSize = 32
	// settleTime is long enough for owners to consider a new ring stable, and for idle swarms to close.
	settleTime = 35 * time.Second
)

// sortedByID returns the farm's nodes in ascending order of ID. The sample consists of the first nodes.
func sortedByID(f *testfarm.Farm) []*testfarm.Node {
	return slices.SortedFunc(slices.Values(f.Nodes), func(a, b *testfarm.Node) int {
		return strings.Compare(a.ID(), b.ID())
	})
}

// lastAgents returns the two agents with the highest IDs.
func lastAgents(f *testfarm.Farm) (last, previous *testfarm.Node) {
	agents := slices.DeleteFunc(sortedByID(f), (*testfarm.Node).IsServer)
	return agents[len(agents)-1], agents[len(agents)-2]
}

// cacheAt caches a new blob on only two nodes: its owner, and a holder that is not the blob's successor.
func cacheAt(t *testing.T, f *testfarm.Farm, owner, holder *testfarm.Node, seed uint64) oci.Digest {
	t.Helper()
	for size := 1000; ; size++ {
		if d := testfarm.PutOwnedBy(t, f, owner, seed, size); f.Successor(d) != holder {
			testfarm.PullAt(t, testfarm.AppRepo, d, holder)
			return d
		}
	}
}

// If a blob's owner dies during an upstream outage, the successor finds the only other holder by querying a sample of
// the farm. It must wait for the whole sample, because the holder may be the last to respond (P3, ADR 49).
func TestSampleFindsOnlyHolderDuringOutage(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 67})
		owner, puller := lastAgents(f)
		time.Sleep(settleTime)

		var pulls []func() error
		for i, holder := range sortedByID(f)[sampleSize-30 : sampleSize] {
			d := cacheAt(t, f, owner, holder, uint64(i))
			pulls = append(pulls, func() error { return puller.Pull(t.Context(), testfarm.AppRepo, d) })
			if isSlow := i%3 == 0; isSlow {
				holder.Host.SetNetworkLink(simnet.NetworkLink{Delay: 5 * time.Millisecond})
			}
		}
		time.Sleep(settleTime)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		f.Kill(owner)
		testfarm.Concurrently(t, pulls...)
	})
}

// If the only other holder is outside the sample, a blob is unavailable after its owner dies during an upstream outage.
// It becomes available again when gossip detects the failure and the holder announces the blob to the successor.
func TestSampleMissRecoversAfterFailureDetection(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 37})
		time.Sleep(settleTime)

		// The search also tries the owner's successors, so make the holder the last of them.
		var d oci.Digest
		var owner, holder *testfarm.Node
		outside := slices.DeleteFunc(sortedByID(f)[sampleSize+2:], (*testfarm.Node).IsServer)
		for seed := uint64(0); !slices.Contains(outside, holder) || owner.IsServer(); seed++ {
			d = testfarm.PutBlob(t, f, seed, 1000, testfarm.AppRepo)
			owner = f.Owner(d)
			holder = f.LastOwner(d)
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, holder)
		time.Sleep(settleTime)

		// A node also queries members that reported another ring while the farm was forming, and the holder may be one
		// of them. Wait until gossip has checked these reports again.
		time.Sleep(time.Minute)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		start := time.Now()
		f.Kill(owner)

		puller := f.Others(append(f.Servers(), owner, holder)...)[0]
		if err := puller.Pull(t.Context(), testfarm.AppRepo, d); err == nil {
			t.Fatal("first pull succeeded; want an error, as described in the limits in docs/failures.md")
		}
		f.Eventually("the pull to succeed", func() bool { return puller.Pull(t.Context(), testfarm.AppRepo, d) == nil })
		testfarm.WantWithin(t, "recovery", time.Since(start), 90*time.Second)
	})
}
