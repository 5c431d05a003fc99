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

// P3.
func TestASlowHolderServesWhenTheUpstreamDoesNot(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 4, linkRate: usualRate}, func(f *farm) {
		get := func(l layer) func(*host) error { return func(h *host) error { return h.get(l, 0, len(l.data)) } }
		f.onAll(f.hosts, get(f.addLayer(4*mib, 0))) // shows how fast the hosts are
		first, second := f.addLayer(16*mib, 3), f.addLayer(4*mib, 3)
		f.onAll(f.hosts[3:], get(first))
		f.onAll(f.hosts[3:], get(second))
		f.links["node3"].Limit(slowRate)
		time.Sleep(time.Minute)

		alone := 16 * mib * time.Second / slowRate
		if took := f.onAll(f.hosts[:3], get(first)); took > alone*3/4 {
			f.t.Errorf("the pull took %v; want much less than the %v that the holder needs", took, alone)
		}
		if f.hosts[3].engine.Slowness() == "" {
			f.t.Fatal("the holder does not say that it is slow")
		}
		f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Status, Status: http.StatusBadGateway})
		f.onAll(f.hosts[:3], get(second))
	})
}
