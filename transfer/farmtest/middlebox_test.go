package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests cover virus scanners and firewalls between the farm and the upstream.

// onDownloads adds a fault for requests that download a blob's content.
func onDownloads(f *testfarm.Farm, fault hub.Fault) string {
	fault.Kind = hub.Blob
	fault.Method = http.MethodGet
	return f.Hub.MustFault(fault)
}

// A scanner starts again for every response, so a node waits longer after it has given up on one response (P16). It
// still replaces a dead connection after the stall timeout, unless the previous response stalled in its first MiB too.
func TestStalledDownloadWaitsOnlyForScanner(t *testing.T) {
	t.Parallel()
	const scan = 45 * time.Second
	deadAt := func(offset int64, count int) hub.Fault { return hub.Fault{Do: hub.HangAt, At: offset, Count: count} }

	for name, tc := range map[string]struct {
		faults []hub.Fault
		want   time.Duration
	}{
		"hold":            {[]hub.Fault{{Do: hub.Hold, At: 4096, Wait: scan}}, 61 * time.Second},
		"trickle":         {[]hub.Fault{{Do: hub.Trickle, Rate: 100, Wait: scan}}, 77 * time.Second},
		"dead connection": {[]hub.Fault{deadAt(4096, 1)}, 16 * time.Second},
		// The second response stalls after its first MiB, and the third within its first MiB.
		"three dead connections": {
			[]hub.Fault{deadAt(4096, 1), deadAt(3*mib/2, 2), deadAt(2*mib, 3)}, 46 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				d := testfarm.PutBlob(t, f, 1, 3*mib, testfarm.AppRepo)
				for _, fault := range tc.faults {
					onDownloads(f, fault)
				}

				took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)()
				if took > tc.want || took < tc.want-2*time.Second {
					t.Errorf("the pull took %v; want up to 2s less than %v", took, tc.want)
				}
			})
		})
	}
}

// Hosts that wait for a download behind a scanner do not give up, and the farm downloads the blob once (P1, P16).
func TestScannerCausesNoDuplicateDownloads(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5, Hub: hub.Config{Rate: 8 * testfarm.Mbit}})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 8*mib)
		onDownloads(f, hub.Fault{Do: hub.Hold, At: 4096, Wait: 45 * time.Second})

		took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 3), f.Nodes...)()
		testfarm.WantWithin(t, "the pull", took, 75*time.Second)
		testfarm.WantCopies(t, f, i, 1.1)
	})
}

// A node waits for a scanner no longer than the upstream's timeout before it sends the next request.
func TestScannerWaitIsLimitedByTimeout(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		d := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
		onDownloads(f, hub.Fault{Do: hub.Hold, At: 4096, Wait: time.Hour, Count: 2})

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)()
		testfarm.WantWithin(t, "the pull", took, 76*time.Second)
	})
}

// Waiting for a scanner must not multiply the time until a permanent stall fails and the engine can fall back (P16).
func TestScannerWaitIsNotRepeatedForEveryRetry(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		d := testfarm.PutBlob(t, f, 1, 3*mib, testfarm.AppRepo)
		onDownloads(f, hub.Fault{Do: hub.Hold, At: 4096, Wait: time.Hour})

		start := time.Now()
		if err := f.Nodes[0].Pull(t.Context(), testfarm.AppRepo, d); err == nil {
			t.Error("the pull succeeded although every response stalls; want an error")
		}
		testfarm.WantWithin(t, "the failure", time.Since(start), 140*time.Second)
	})
}

// rangeRejections lists the ways in which a firewall may reject a request with a Range header.
var rangeRejections = map[string]hub.Fault{
	"400":   {Ranged: true, Do: hub.Status, Status: http.StatusBadRequest},
	"403":   {Ranged: true, Do: hub.Status, Status: http.StatusForbidden},
	"416":   {Ranged: true, Do: hub.Status, Status: http.StatusRequestedRangeNotSatisfiable},
	"501":   {Ranged: true, Do: hub.Status, Status: http.StatusNotImplemented},
	"reset": {Ranged: true, Do: hub.Reset},
}

// Nodes request a large layer in ranges. If a firewall rejects ranges, they request the whole layer instead (P16).
func TestRejectedRangeIsRepeatedWithoutHeader(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	i, err := images.Random(t.TempDir(), 1, 33*mib)
	testfarm.NoError(t, err)

	for name, rejection := range rangeRejections {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				// Without redirects, the 403 comes from the registry itself.
				cfg := hub.Config{NoRedirect: rejection.Status == http.StatusForbidden}
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: cfg})
				testfarm.NoError(t, i.AddTo(f.Hub, testfarm.AppRepo, "1"))
				onDownloads(f, rejection)

				took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 1), f.Nodes...)()
				testfarm.WantWithin(t, "the pull", took, 3*time.Second)
				testfarm.WantCopies(t, f, i, 1)
				if f.Hub.Stats().Faulted == 0 {
					t.Error("the upstream rejected no range; want at least one")
				}
			})
		})
	}
}

// An interrupted download completes although a firewall rejects the request for the rest of the blob (P16).
func TestRejectedRangeDoesNotBlockPartialBlob(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"403", "reset"} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				d := testfarm.PutBlob(t, f, 1, 2*mib, testfarm.AppRepo)
				onDownloads(f, hub.Fault{Do: hub.CutAt, At: 3 * mib / 2, Count: 1})
				onDownloads(f, rangeRejections[name])

				testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes...)
				if got := f.Hub.Stats().Blobs[d.String()].Ranges; got == 0 {
					t.Error("the upstream received no range request; want at least one")
				}
			})
		})
	}
}

// If the upstream has served a range before, a 403 is not caused by the Range header. The node keeps using ranges.
func TestRejectedRangeIsKeptAfterPartialResponse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		pullWithCut := func(seed uint64) int64 {
			d := testfarm.PutBlob(t, f, seed, mib, testfarm.AppRepo)
			onDownloads(f, hub.Fault{Do: hub.CutAt, At: mib / 2, Count: 1})
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes...)
			return testfarm.UpstreamBytes(f, d)
		}
		pullWithCut(1)

		stray := rangeRejections["403"]
		stray.Count = 3
		onDownloads(f, stray)
		if got := pullWithCut(2); got != mib {
			t.Errorf("the upstream sent %d bytes after stray 403 responses; want %d", got, mib)
		}
	})
}
