package transfer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// twoZones starts three nodes in zone a and three in zone b.
func twoZones(f *testFarm) (a, b []*testNode) {
	f.change = func(id string, c *nodeConfig) {
		self := c.engine.Self
		self.Zone = id[:1]
		c.peers.Self, c.tracker.Self, c.engine.Self = self, self, self
	}
	all := f.nodes("a1", "a2", "a3", "b1", "b2", "b3")
	time.Sleep(time.Second)
	return all[:3], all[3:]
}

// crossed returns the bytes of a blob that the nodes have got from the other zone, and how many nodes have got any.
func crossed(nodes []*testNode, d oci.Digest) (bytes int64, importers int) {
	for _, n := range nodes {
		before := bytes
		for sender, got := range n.BytesBySender(d) {
			if sender != "" && sender[:1] != n.cfg.Self.Zone {
				bytes += got
			}
		}
		if bytes > before {
			importers++
		}
	}
	return bytes, importers
}

// P11.
func TestOneNodeImportsWhatAnotherZoneHas(t *testing.T) {
	for _, owner := range []string{"a1", "b1"} {
		t.Run("owner "+owner, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				a, b := twoZones(f)
				data, d := f.ownedBy(a[0].known.View(), owner, 6*mib, "warm")
				a[1].keep(t, data)
				time.Sleep(time.Second)
				startPulls(t, b, d, data)()
				if bytes, importers := crossed(b, d); bytes != int64(len(data)) || importers != 1 {
					t.Errorf("%d nodes imported %d bytes; want one node and %d bytes", importers, bytes, len(data))
				}
				if pushes := a[1].counters.pushes.Load(); pushes > 0 {
					t.Errorf("the holder pushed %d pieces into the other zone; want none", pushes)
				}
			})
		})
	}
}

// P1, P11.
func TestAZoneThatDoesNotPullCarriesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		a, b := twoZones(f)
		data, d := f.ownedBy(a[0].known.View(), "b1", 6*mib, "cold")
		startPulls(t, a, d, data)()
		if bytes, _ := crossed(a, d); bytes > 0 || b[0].BytesBySender(d) != nil {
			t.Errorf("%d bytes came from zone b, whose owner got %v; want nothing", bytes, b[0].BytesBySender(d))
		}
		startPulls(t, b, d, data)()
		if got := f.up.sent.Load(); got != int64(len(data)) {
			t.Errorf("the upstream sent %d bytes; want %d", got, len(data))
		}
	})
}

// P1.
func TestTheOwnersZoneJoinsAnImporterThatReadsTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.up.delay = 20 * time.Second // longer than a claim is remembered
		a, b := twoZones(f)
		data, d := f.ownedBy(a[0].known.View(), "b1", 3*mib, "late")
		wait := startPulls(t, a, d, data)
		time.Sleep(15 * time.Second)
		startPulls(t, b, d, data)()
		wait()
		if got := f.up.sent.Load(); got != int64(len(data)) {
			t.Errorf("the upstream sent %d bytes; want %d", got, len(data))
		}
	})
}

// P3.
func TestTheOwnerReadsForAZoneThatCannotReachTheUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.noUpstream = []string{"a1", "a2", "a3"}
		a, _ := twoZones(f)
		data, d := f.ownedBy(a[0].known.View(), "b1", 3*mib, "closed")
		startPulls(t, a, d, data)()
		if bytes, _ := crossed(a, d); bytes != int64(len(data)) {
			t.Errorf("%d bytes came from zone b; want %d", bytes, len(data))
		}
	})
}
