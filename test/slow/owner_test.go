package slow

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
)

const (
	usualRate = 12_500_000 // 100 Mbit/s
	slowRate  = usualRate / 10
)

// pullBesideOwner pulls five layers on six hosts. The last host owns the first layer, and its link has the given rate. It returns the
// time of the other hosts.
func pullBesideOwner(f *farm, rate int64, ownerPulls bool) time.Duration {
	const size = 8 * mib
	f.links["node5"].Limit(rate)
	layers := []layer{f.addLayer(size, 5)}
	for owner := range 4 {
		layers = append(layers, f.addLayer(size, owner))
	}
	f.addManifest(layers)
	own := make(chan error, 1)
	go func() {
		if ownerPulls {
			own <- f.hosts[5].pull(layers, 3)
		}
		close(own)
	}()
	took := f.onAll(f.hosts[:5], func(h *host) error { return h.pull(layers, 3) })
	if err := <-own; err != nil {
		f.t.Errorf("the owner's own pull: %v", err)
	}
	f.t.Logf("%v, %.3f copies", took, float64(f.hub.Stats().BlobBytes)/(5*size))
	if rate == usualRate {
		f.checkCopies(5*size+10, 1)
	}
	f.checkCopies(5*size, 1.2)
	return took
}

// P3.
func TestASlowOwnerIsReplaced(t *testing.T) {
	t.Parallel()
	var usual time.Duration
	inFarm(t, options{nodes: 6, linkRate: usualRate}, func(f *farm) { usual = pullBesideOwner(f, usualRate, true) })
	for _, ownerPulls := range []bool{true, false} {
		inFarm(t, options{nodes: 6, linkRate: usualRate}, func(f *farm) {
			if took := pullBesideOwner(f, slowRate, ownerPulls); took > usual+5*time.Second {
				f.t.Errorf("owner pulls %v: the healthy hosts took %v, and %v without the slow one", ownerPulls, took, usual)
			}
			for i, h := range f.hosts {
				if isSlow := h.engine.Slowness() != ""; isSlow && i != 5 {
					f.t.Errorf("owner pulls %v: host %d says %q", ownerPulls, i, h.engine.Slowness())
				}
			}
		})
	}
}

func getWhole(l layer) func(*host) error {
	return func(h *host) error { return h.get(l, 0, len(l.data)) }
}

// P3.
func TestASlowHolderServesOnlyWhenTheUpstreamDoesNot(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 4, linkRate: usualRate}, func(f *farm) {
		f.onAll(f.hosts, getWhole(f.addLayer(4*mib, 0))) // shows how fast the hosts are
		large, failing, hanging, ranged := f.addLayer(16*mib, 3), f.addLayer(2*mib, 3), f.addLayer(2*mib, 3), f.addLayer(3*mib, 3)
		for _, l := range []layer{large, failing, hanging, ranged} {
			f.onAll(f.hosts[3:], getWhole(l))
		}
		f.links["node3"].Limit(slowRate)
		time.Sleep(time.Minute)

		alone := 16 * mib * time.Second / slowRate
		if took := f.onAll(f.hosts[:3], getWhole(large)); took > alone*3/4 {
			f.t.Errorf("the pull took %v; want much less than the %v that the holder needs", took, alone)
		}
		if f.hosts[3].engine.Slowness() == "" {
			f.t.Fatal("the holder does not say that it is slow")
		}
		f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: hanging.digest.String(), Do: hub.Hang})
		f.onAll(f.hosts[:3], getWhole(hanging))
		f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Status, Status: http.StatusBadGateway})
		f.onAll(f.hosts[:3], getWhole(failing))
		f.onAll(f.hosts[:1], func(h *host) error { return h.get(ranged, 2*mib, 2*mib+1000) })
	})
}

// The node is also the only server, so questions wait behind its pieces (P3).
func TestTheOnlyNodeWithEgressGoesOnAlthoughItIsSlow(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 5, linkRate: usualRate, oneEgress: true}, func(f *farm) {
		f.onAll(f.hosts, getWhole(f.addLayer(4*mib, 0)))
		time.Sleep(time.Minute)
		f.links["node0"].Limit(slowRate)
		layers := f.addImage(3, 8*mib, -1)
		f.onAll(f.hosts, func(h *host) error { return h.pull(layers, 3) })
	})
}

// P1.
func TestSlowPeersDoNotMakeTheirOwnerSlow(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 5, linkRate: usualRate}, func(f *farm) {
		f.links["node3"].Limit(slowRate / 2)
		f.links["node4"].Limit(slowRate / 2)
		f.onAll(f.hosts, getWhole(f.addLayer(4*mib, 0)))
		time.Sleep(2 * time.Minute)
		f.hub.Reset()
		l := f.addLayer(16*mib, 1)
		f.onAll(f.hosts[2:], func(h *host) error {
			if h == f.hosts[2] {
				time.Sleep(8 * time.Second)
			}
			return getWhole(l)(h)
		})
		for i, h := range f.hosts[:3] {
			if verdict := h.engine.Slowness(); verdict != "" {
				f.t.Errorf("healthy host %d says %q", i, verdict)
			}
		}
		f.checkCopies(16*mib, 1)
	})
}

func TestABlobThatAlwaysGets429FailsAlthoughOthersMove(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 1}, func(f *farm) {
		h, refused := f.hosts[0], f.addLayer(mib, 0)
		f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: refused.digest.String(), Do: hub.Status, Status: http.StatusTooManyRequests})
		ended := make(chan error, 1)
		go func() { ended <- getWhole(refused)(h) }()
		for range 10 {
			time.Sleep(30 * time.Second)
			f.onAll(f.hosts, getWhole(f.addLayer(1000, 0)))
		}
		if len(ended) == 0 {
			f.t.Error("the client still waits after five minutes")
		}
		<-ended
	})
}
