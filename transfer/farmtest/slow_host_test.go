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
	// maxDelay is the maximum time that one unresponsive host may add to a pull.
	maxDelay = 5 * time.Second
	// maxBadHostDelay is the maximum time that a host with a faulty disk or link may add to other hosts' pulls.
	maxBadHostDelay = 15 * time.Second
)

// If a blob's owner is slow, another node takes over the download. This works even in a new farm, which has not yet
// measured its normal transfer rate (P3).
func TestTakeoverWhenOwnerIsSlowInNewFarm(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for seed := range testsize.Pick[uint64](3, 100) {
		ownerPulls := seed%2 == 1
		t.Run(fmt.Sprintf("seed=%d,ownerPulls=%v", seed, ownerPulls), func(t *testing.T) {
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
					t.Errorf("pulls took %v; want at most a third of the slow owner's download time (%v)",
						took, alone)
				}
				if got := testfarm.UpstreamBytes(f, d); got >= 2*size {
					t.Errorf("upstream sent %d bytes; want less than twice the blob size (%d)", got, size)
				}
			})
		})
	}
}

// A sudden drop in one host's upload rate delays pulls only briefly. Blobs that healthy hosts own are still downloaded
// only once (P1, P3).
func TestSlowUploaderDelaysPullsOnlyBriefly(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const large, small = 8 * mib, 3 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		bad := f.Nodes[0]
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, bad, 1, large), f.Nodes...) // at full speed

		var slowBlobs, healthyBlobs []oci.Digest
		for i, n := range f.Others(bad) {
			slowBlobs = append(slowBlobs, testfarm.PutOwnedBy(t, f, bad, uint64(10+i), large))
			healthyBlobs = append(healthyBlobs, testfarm.PutOwnedBy(t, f, n, uint64(20+i), small))
		}
		time.Sleep(10 * time.Second) // wait for the first pull's swarm to close

		bad.Host.SetNetworkLink(simnet.NetworkLink{Up: 10 * testfarm.Mbit}) // uploading its blobs now takes 20s
		var waits []func() time.Duration
		for _, d := range slices.Concat(slowBlobs, healthyBlobs) {
			waits = append(waits, testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...))
		}
		for _, wait := range waits {
			testfarm.WantWithin(t, "the pull", wait(), maxBadHostDelay)
		}

		for _, d := range healthyBlobs {
			if got := testfarm.UpstreamBytes(f, d); got != small {
				t.Errorf("upstream sent %d bytes of a healthy host's blob; want %d", got, small)
			}
		}
	})
}

// A slow peer that has the blob must not delay a pull by more than maxDelay, even if the faster upstream takes several
// seconds to send its first byte (P3).
func TestSlowPeerIsBypassedDespiteUpstreamLatency(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, leaves := range map[string]bool{"holder keeps running": false, "holder crashes": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 48 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
				holder := f.Nodes[2]
				others := f.Nodes[:2]
				held := testfarm.PutOwnedBy(t, f, holder, 1, size)
				cold := testfarm.PutOwnedBy(t, f, others[0], 2, size)
				testfarm.PullAt(t, testfarm.AppRepo, held, holder)

				f.Hub.SetRate(100 * testfarm.Mbit)
				f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Delay, Wait: 6 * time.Second})
				baseline := testfarm.StartPulls(t, testfarm.BlobPull(t, cold), others...)()

				holder.Host.SetNetworkLink(simnet.NetworkLink{Up: 10 * testfarm.Mbit})
				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, held), others...)
				if leaves {
					time.Sleep(baseline * 3 / 4)
					f.Kill(holder)
				}
				testfarm.WantWithin(t, "the pull", wait(), baseline+maxDelay)
			})
		})
	}
}

// Nodes keep downloading from a slow peer if the upstream hangs or returns errors (P3).
func TestSlowPeerIsStillUsedIfUpstreamFails(t *testing.T) {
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
			before := f.Hub.Stats().Faulted
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(holder)...)
			if f.Hub.Stats().Faulted == before {
				t.Errorf("no upstream request hit the %v fault; want at least one", fault.Do)
			}
		}
	})
}

func TestNodeServesPeersAfterItsOwnPullCompletes(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		// The blob must be large, because nodes choose peers at random for their first requests. The owner must be only
		// moderately slow, or it would trigger a failover, which this test must not rely on.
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
			t.Errorf("pulls took %v; want less than %v, the time for the owner to upload one copy", took, oneCopy)
		}

		if sent := first.MustStatus().Peers.BytesSent; sent < size/2 {
			t.Errorf("first node to finish sent %d bytes of a %d-byte blob; want at least half", sent, size)
		}
	})
}

// No node takes over a download from the blob's owner if the receivers' own links are the bottleneck. One node may
// fetch a few pieces from the upstream to test whether that is faster (P1).
func TestNoTakeoverWhenReceiversAreSlow(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 24 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		// An initial pull lets the nodes measure the normal transfer rate.
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutBlob(t, f, 1, 8*mib, testfarm.AppRepo), f.Nodes...)

		d := testfarm.PutBlob(t, f, 2, size, testfarm.AppRepo)
		owner := f.Owner(d)
		for _, n := range f.Others(owner) {
			n.Host.SetNetworkLink(simnet.NetworkLink{Down: 5 * testfarm.Mbit})
		}

		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(owner)...)
		if got := f.Sum("p2pd_transfer_takeover_fetches_total"); got > 0 {
			t.Errorf("other nodes took over the download from the owner %v times; want 0", got)
		}
		if got := testfarm.UpstreamBytes(f, d); got > size*3/2 {
			t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 1.5 copies", got, size)
		}
	})
}

// A farm downloads each layer from a slow upstream only once, and is nearly as fast as a direct pull (P1, P3).
func TestPullFromSlowUpstreamIsAsFastAsDirectPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const count, size, rate = 6, 2 * mib, 4 * testfarm.Mbit
	for _, parallel := range []int{3, count} {
		t.Run(fmt.Sprint(parallel, " concurrent layers"), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Hub: hub.Config{Rate: rate}})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{size}, count)...)

				took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, parallel), f.Nodes...)()
				if direct := testfarm.TimeFor(count*size, rate); took > direct*11/10 {
					t.Errorf("pull took %v; want at most 10%% longer than a direct pull (%v)", took, direct)
				}
				testfarm.WantCopies(t, f, i, 1)
			})
		})
	}
}

// An owner that stops responding during a download delays the pull by only a few seconds (P3).
func TestTakeoverWhenOwnerStopsResponding(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, fail := range map[string]func(*testfarm.Farm, *testfarm.Node){
		"power failure": func(f *testfarm.Farm, n *testfarm.Node) { f.CutPower(n) },
		"disconnected":  func(_ *testfarm.Farm, n *testfarm.Node) { n.Host.Disconnect() },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, rate = 12 * mib, 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 4, Hub: hub.Config{Rate: rate}})
				d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				owner := f.Owner(d)
				usual := testfarm.TimeFor(size, rate)

				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Others(owner)...)
				time.Sleep(usual / 2)
				fail(f, owner)
				if took := wait(); took > usual+maxDelay {
					t.Errorf("pull took %v; want at most %v longer than the normal %v", took, maxDelay, usual)
				}
			})
		})
	}
}

// An owner that repeatedly hangs and recovers delays each pull of a cached blob by about a second.
func TestFlappingOwnerDelaysPullsOnlyBriefly(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5}) // the successor may lack the blob
		owner, holder, puller := f.Nodes[1], f.Nodes[2], f.Nodes[3]
		var blobs []oci.Digest
		for i := range uint64(4) {
			blobs = append(blobs, testfarm.PutOwnedBy(t, f, owner, 500*i, mib))
			testfarm.PullAt(t, testfarm.AppRepo, blobs[i], holder)
		}
		time.Sleep(15 * time.Second) // wait for the swarms to close

		for _, d := range blobs {
			owner.Host.Disconnect()
			recovery := time.Now().Add(8 * time.Second)
			time.AfterFunc(time.Until(recovery), owner.Host.Reconnect)

			began := time.Now()
			testfarm.PullAt(t, testfarm.AppRepo, d, puller)
			testfarm.WantWithin(t, "the pull", time.Since(began), 1250*time.Millisecond)
			time.Sleep(time.Until(recovery) + time.Second)

			if sent := testfarm.UpstreamBytes(f, d); sent != mib {
				t.Errorf("upstream sent %d bytes; want one copy of %d", sent, mib)
			}
		}
	})
}

// Replacing a tenth of the hosts during a pull causes almost no extra upstream traffic (P1, P3, P13). The test pauses
// the upstream at a piece boundary, so that no partly downloaded piece is lost with a host.
func TestPullSurvivesHostReplacement(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		hosts := testsize.Pick(24, 256)
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: hosts - 3})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 2*mib, 2*mib, 2*mib)

		// Replace an owner too, because only the loss of an owner can cause extra upstream traffic.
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
