package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// stall returns a fault that freezes a disk for the given duration.
func stall(duration time.Duration) func(*baddisk.Disk) {
	return func(d *baddisk.Disk) {
		d.Freeze()
		time.AfterFunc(duration, d.Repair)
	}
}

// During a deployment, all container engines unpack layers at the same time, which slows down every disk. The farm must
// still download each layer only once (P1).
func TestBusyDisksCauseNoExtraDownloads(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		fault func(*baddisk.Disk)
		after time.Duration // time from the start of the pull to the fault
	}{
		"5s stall":                     {stall(5 * time.Second), 500 * time.Millisecond},
		"stall ends as it is detected": {stall(4500 * time.Millisecond), 500 * time.Millisecond},
		"20s stall at start":           {stall(20 * time.Second), 0},
		"2.5s fsync latency":           {func(d *baddisk.Disk) { d.DelaySyncs(2500 * time.Millisecond) }, 0},
		"slow writes":                  {func(d *baddisk.Disk) { d.Limit(mib / 2) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 3, Hub: hub.Config{Rate: 8 * mib}})
				i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 12*mib, 2*mib, 2*mib, 100<<10, 2*mib)

				for _, n := range f.Nodes {
					time.AfterFunc(c.after, func() { c.fault(n.Disk) })
				}

				time.Sleep(time.Millisecond)
				testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Nodes...)()
				testfarm.WantCopies(t, f, i, 1)
				if got := f.Sum("p2pd_transfer_passed_through_blobs_total"); got > 0 {
					t.Errorf("%v blobs bypassed the cache; want 0", got)
				}
			})
		})
	}
}

// When all disks stall, a node can report that it cannot fetch a blob and still download it. The node that received the
// report must use that copy instead of downloading another (P1).
func TestNodeThatReportedStalledDiskStillSuppliesBlob(t *testing.T) {
	for name, delay := range map[string]time.Duration{"downloading": time.Second, "finished": 5 * time.Second} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 2 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
				successor, stalled := f.Nodes[0], f.Nodes[1]
				d := testfarm.PutOwnedBy(t, f, stalled, 1, size)
				testfarm.SlowDown(f, d, mib/2)
				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), stalled)
				time.Sleep(delay)

				// Send the report directly, because real stalls rarely produce this order of events.
				report := registration(stalled, d)
				report.Lost = []string{stalled.ID()}
				awaitList(t, register(t.Context(), t, successor.DialAs(stalled.Steal()), report))

				testfarm.PullAt(t, testfarm.AppRepo, d, successor)
				wait()
				if got := testfarm.UpstreamBytes(f, d); got != size {
					t.Errorf("upstream sent %d bytes of the blob; want %d", got, size)
				}
			})
		})
	}
}

// A hung disk causes only a limited delay, both locally and on other hosts. Response headers must arrive before
// containerd's 30-second timeout (P3).
func TestHungDiskDelaysPullsForLimitedTime(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		frozen := f.Nodes[1]
		var i *images.Image
		for seed := uint64(1); i == nil || f.Owner(layerDigest(i, 0)) != frozen; seed++ {
			i = testfarm.PutImage(t, f, seed, testfarm.AppRepo, "1", 3*mib, 3000)
		}
		frozen.Disk.Freeze()

		others := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Others(frozen)...)
		own := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), frozen)
		start := time.Now()
		frozen.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/manifests/1", testfarm.AcceptAll...)
		_ = open(t, frozen, testfarm.AppRepo, layerDigest(i, 0)).conn.Close()

		testfarm.WantWithin(t, "receiving the layer's response headers", time.Since(start), 25*time.Second)
		testfarm.WantWithin(t, "the pull on the other hosts", others(), maxBadHostDelay)
		testfarm.WantWithin(t, "the pull on the host with the hung disk", own(), 35*time.Second)
	})
}

// The last surviving host in a farm behaves like a standalone node: slow downloads do not delay a small blob (P16).
func TestLastSurvivingHostPullsWithoutDelay(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		survivor := f.Nodes[0]
		f.CutPower(f.Nodes[1])
		time.Sleep(2 * time.Minute)

		for seed := range uint64(3) {
			slow := testfarm.PutBlob(t, f, seed, 2*mib, testfarm.AppRepo)
			testfarm.SlowDown(f, slow, mib/16)
			defer testfarm.StartPulls(t, testfarm.BlobPull(t, slow), survivor)()
		}
		time.Sleep(time.Second)

		small := testfarm.PutBlob(t, f, 3, 2000, testfarm.AppRepo)
		took := testfarm.StartPulls(t, testfarm.BlobPull(t, small), survivor)()
		testfarm.WantWithin(t, "pulling a small blob during three slow downloads", took, time.Second)
	})
}
