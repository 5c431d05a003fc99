package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	// maxDelay is what one silent host may add to a pull.
	maxDelay = 5 * time.Second
	// maxBadHostDelay is what a host with a bad disk or link may add to the pulls of the others.
	maxBadHostDelay = 15 * time.Second
)

// The farm has never moved a byte, so no node knows what is fast (P3).
func TestOthersTakeOverFromASlowOwnerInANewFarm(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for seed := range testsize.Pick[uint64](3, 100) {
		ownerPulls := seed%2 == 1
		t.Run(fmt.Sprintf("seed %d, owner pulls %v", seed, ownerPulls), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, rate = 32 * mib, 5 * testfarm.Mbit
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Seed: seed})
				d := testfarm.PutBlob(t, f, seed, size, testfarm.AppRepo)
				owner := f.Owner(d)
				owner.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate})
				if ownerPulls {
					defer testfarm.StartPulls(t, testfarm.BlobPull(t, d), owner)()
				}
				took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Others(owner)...)()
				if alone := testfarm.TimeFor(size, rate); took > alone/3 {
					t.Errorf("the other hosts took %v; want at most a third of the %v that the owner needs",
						took, alone)
				}
				if got := testfarm.UpstreamBytes(f, d); got >= 2*size {
					t.Errorf("upstream sent %d bytes; want less than two copies of %d", got, size)
				}
			})
		})
	}
}

// P1, P3.
func TestAHostThatSuddenlySendsSlowlyCostsLittleTimeAndFewBytes(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const large, small = 8 * mib, 3 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		bad := f.Nodes[0]
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, bad, 1, large), f.Nodes...) // it was fast before
		var ofBad, ofOthers []oci.Digest
		for i, n := range f.Others(bad) {
			ofBad = append(ofBad, testfarm.PutOwnedBy(t, f, bad, uint64(10+i), large))
			ofOthers = append(ofOthers, testfarm.PutOwnedBy(t, f, n, uint64(20+i), small))
		}
		time.Sleep(10 * time.Second) // until the first pull's swarm has ended

		bad.Host.SetNetworkLink(simnet.NetworkLink{Up: 10 * testfarm.Mbit}) // its blobs need 20 s to leave it
		var waits []func() time.Duration
		for _, d := range slices.Concat(ofBad, ofOthers) {
			waits = append(waits, testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...))
		}
		for _, wait := range waits {
			testfarm.WantWithin(t, "the pull", wait(), maxBadHostDelay)
		}
		for _, d := range ofOthers {
			if got := testfarm.UpstreamBytes(f, d); got != small {
				t.Errorf("upstream sent %d bytes of a healthy host's blob; want %d", got, small)
			}
		}
	})
}

// The upstream is much faster than the holder, but only after a long silence (P3).
func TestASlowHolderHardlyDelaysAPullFromAnUpstreamThatAnswersLate(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, leaves := range map[string]bool{"the holder stays": false, "the holder leaves": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 48 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
				holder, others := f.Nodes[2], f.Nodes[:2]
				held, cold := testfarm.PutOwnedBy(t, f, holder, 1, size), testfarm.PutOwnedBy(t, f, others[0], 2, size)
				testfarm.PullAt(t, testfarm.AppRepo, held, holder)
				f.Hub.SetRate(100 * testfarm.Mbit)
				f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Delay, Wait: 6 * time.Second})
				without := testfarm.StartPulls(t, testfarm.BlobPull(t, cold), others...)()

				holder.Host.SetNetworkLink(simnet.NetworkLink{Up: 10 * testfarm.Mbit})
				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, held), others...)
				if leaves {
					time.Sleep(without * 3 / 4)
					f.Kill(holder)
				}
				testfarm.WantWithin(t, "the pull", wait(), without+maxDelay)
			})
		})
	}
}

// P3.
func TestASlowHolderServesWhileTheUpstreamFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		holder := f.Nodes[0]
		holder.Host.SetNetworkLink(simnet.NetworkLink{Up: 5 * testfarm.Mbit})
		for seed, fault := range []hub.Fault{{Do: hub.Hang}, {Do: hub.Status, Status: http.StatusBadGateway}} {
			d := testfarm.PutOwnedBy(t, f, holder, uint64(seed), 6*mib)
			testfarm.PullAt(t, testfarm.AppRepo, d, holder)
			fault.Kind = hub.Blob
			fault.Method = http.MethodGet
			fault.Ref = d.String()
			f.Hub.MustFault(fault)
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(holder)...)
		}
	})
}

func TestANodeThatHasFinishedStaysASourceForThoseThatStartLater(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		// Chance spreads the first requests over both sources, so the blob must be large. A much slower owner would
		// cause a failover, which this test must not rely on.
		const size, ownerRate = 48 * mib, 100 * testfarm.Mbit
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		owner := f.Owner(d)
		first := f.Others(owner)[0]
		testfarm.PullAt(t, testfarm.AppRepo, d, first)
		time.Sleep(100 * time.Millisecond)
		owner.Host.SetNetworkLink(simnet.NetworkLink{Up: ownerRate})
		start := time.Now()
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(owner, first)...)
		const oneCopy = time.Second * size / ownerRate
		if took := time.Since(start); took >= oneCopy {
			t.Errorf("the pulls took %v; want less than the %v that the owner needs for one copy", took, oneCopy)
		}
		if sent := first.MustStatus().Peers.BytesSent; sent < size/2 {
			t.Errorf("the node that finished first has sent %d bytes of a blob of %d; want at least half", sent, size)
		}
	})
}

// The successor may try the upstream for a few pieces, and finds it no faster (P1).
func TestAnOwnerWithSlowReceiversIsNotReplaced(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 24 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutBlob(t, f, 1, 8*mib, testfarm.AppRepo),
			f.Nodes...) // shows the nodes how fast the farm can be
		d := testfarm.PutBlob(t, f, 2, size, testfarm.AppRepo)
		owner := f.Owner(d)
		for _, n := range f.Others(owner) {
			n.Host.SetNetworkLink(simnet.NetworkLink{Down: 5 * testfarm.Mbit})
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(owner)...)
		if got := f.Sum("p2pd_transfer_takeover_fetches_total"); got > 0 {
			t.Errorf("%v takeovers; want none", got)
		}
		if got := testfarm.UpstreamBytes(f, d); got > size*3/2 {
			t.Errorf("upstream sent %d bytes of a blob of %d; want it once, and at most a trial", got, size)
		}
	})
}

// P1, P3.
func TestASlowUpstreamIsReadOnceAndAsFastAsWithoutTheFarm(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const count, size, rate = 6, 2 * mib, 4 * testfarm.Mbit
	for _, parallel := range []int{3, count} {
		t.Run(fmt.Sprint(parallel, " layers at once"), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Hub: hub.Config{Rate: rate}})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{size}, count)...)
				took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, parallel), f.Nodes...)()
				if direct := testfarm.TimeFor(count*size, rate); took > direct*11/10 {
					t.Errorf("the pull took %v; want at most 10%% more than the %v of a direct pull", took, direct)
				}
				testfarm.WantCopies(t, f, i, 1)
			})
		})
	}
}

// P3.
func TestAnOwnerThatFallsSilentDelaysAPullByAFewSeconds(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, silence := range map[string]func(*testfarm.Farm, *testfarm.Node){
		"power cut":    func(f *testfarm.Farm, n *testfarm.Node) { f.CutPower(n) },
		"disconnected": func(_ *testfarm.Farm, n *testfarm.Node) { n.Host.Disconnect() },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, rate = 12 * mib, 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 4, Hub: hub.Config{Rate: rate}})
				d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				owner, usual := f.Owner(d), testfarm.TimeFor(size, rate)
				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Others(owner)...)
				time.Sleep(usual / 2)
				silence(f, owner)
				if took := wait(); took > usual+maxDelay {
					t.Errorf("the pull took %v; want at most %v more than the usual %v", took, maxDelay, usual)
				}
			})
		})
	}
}

// The upstream pauses between two pieces while the hosts are replaced, so an owner takes no half piece with it (P1, P3,
// P13).
func TestATenthOfTheHostsIsReplacedDuringAPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		hosts := testsize.Pick(24, 256)
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: hosts - 3})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 2*mib, 2*mib, 2*mib)
		// An owner is among the victims, because its loss is the one that can cost bytes.
		owner := f.Owner(layerDigest(i, 0))
		others := f.Others(owner)
		victims := append([]*testfarm.Node{owner}, others[len(others)-(hosts/10-1):]...)

		pause := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: mib})
		pull := testfarm.LayerPulls(t, i, 3)
		defer testfarm.StartPulls(t, func(n *testfarm.Node) error { _ = pull(n); return nil }, victims...)()
		wait := testfarm.StartPulls(t, pull, f.Others(victims...)...)
		time.Sleep(time.Second)
		f.CutPower(victims...)
		var fresh []*testfarm.Node
		for _, old := range victims {
			fresh = append(fresh, f.Replace(old, f.AddHost(), nil))
		}
		if err := f.Hub.ClearFault(pause); err != nil {
			t.Fatal(err)
		}
		for _, n := range fresh {
			f.AwaitReady(n)
		}
		testfarm.StartPulls(t, pull, fresh...)()
		wait()
		testfarm.WantCopies(t, f, i, 1.05)
	})
}

func layerDigest(i *images.Image, layer int) oci.Digest {
	return oci.MustDigest(i.Layers[layer].Digest.String())
}
