package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Nodes prefer peers in their own zone, so a blob is transferred into each zone only about once (P11).
func TestZoneReceivesBlobOnce(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, zones = 48 * mib, 2
		f := testfarm.Start(t, testfarm.Options{Servers: 6, Change: func(i int, c *node.Config) {
			c.Zone = []string{"a", "b"}[i%zones]
		}})
		d := testfarm.PutBlob(t, f, 77, size, "library/app")
		testfarm.SlowDown(f, d, 8*mib) // make the upstream slower than the peers, as in a datacenter

		testfarm.PullAt(t, "library/app", d, f.Nodes...)
		var crossing int64
		for _, n := range f.Nodes {
			crossing += n.Transfer().CrossZoneBytes
		}
		if got := float64(crossing) / size / (zones - 1); got < 0.9 || got > 1.1 {
			t.Errorf("%.3f copies of the blob were sent between %d zones; want 0.9 to 1.1 per receiving zone",
				got, zones)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// startTwoZones starts three nodes in each of the zones a and b. If changeB is not nil, it modifies the configuration
// of the nodes in zone b.
func startTwoZones(t *testing.T, changeB func(*node.Config)) (f *testfarm.Farm, a, b []*testfarm.Node) {
	t.Helper()
	f = testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5, Change: func(i int, c *node.Config) {
		c.Zone = []string{"a", "b"}[i/3]
		if c.Zone == "b" && changeB != nil {
			changeB(c)
		}
	}})
	return f, f.Nodes[:3], f.Nodes[3:]
}

const crossZoneBytes = "p2pd_cross_zone_bytes_total"

// A blob is transferred into a zone only if a node in that zone pulls it, regardless of the owner's zone (P1, P11).
func TestZoneReceivesOnlyRequestedBlobs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3 * mib
		f, a, b := startTwoZones(t, nil)
		for seed, owner := range []*testfarm.Node{a[1], b[1]} {
			d := testfarm.PutOwnedBy(t, f, owner, uint64(seed), size)
			before := f.Sum(crossZoneBytes)
			testfarm.PullAt(t, testfarm.AppRepo, d, a...)
			if got := f.Sum(crossZoneBytes) - before; got > 0 {
				t.Errorf("owner in zone %s: cross-zone bytes = %v after pulls in one zone; want 0",
					owner.Config.Zone, got)
			}

			testfarm.PullAt(t, testfarm.AppRepo, d, b...)
			if got := f.Sum(crossZoneBytes) - before; got != size || testfarm.UpstreamBytes(f, d) != size {
				t.Errorf("owner in zone %s: cross-zone bytes = %v, upstream bytes = %d; want %d each",
					owner.Config.Zone, got, testfarm.UpstreamBytes(f, d), size)
			}
		}
	})
}

// Nodes share a download that another zone has started, even if the upstream responds so slowly that the other zone's
// exclusive claim on the download expires (P1).
func TestZonesShareDownloadInProgress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 2 * mib
		f, a, b := startTwoZones(t, nil)
		d := testfarm.PutOwnedBy(t, f, a[1], 1, size)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Delay, Wait: 20 * time.Second})

		wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), b...)
		time.Sleep(15 * time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, d, a...)
		wait()
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// If a zone cannot reach the upstream, it fetches one copy of the blob from the owner in another zone (P3, P11).
func TestZoneWithoutUpstreamAccessPullsFromOtherZone(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 2 * mib
		f, a, b := startTwoZones(t, testfarm.WithoutUpstream)
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, a[1], 1, size), b...)
		if got := f.Sum(crossZoneBytes); got != size {
			t.Errorf("cross-zone bytes = %v; want %d", got, size)
		}
	})
}
