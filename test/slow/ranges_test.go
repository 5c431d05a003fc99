package slow

import (
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
)

// P1.
func TestRangesThatCoverALayerFetchItOnceAndCacheIt(t *testing.T) {
	const parts, rate = 16, mib
	for name, c := range map[string]struct {
		size, owner int
		apart       time.Duration // between two requests of a host
	}{
		"one host is the owner":   {32 * mib, 0, 0},
		"parts end within pieces": {25_000_000, 2, 10 * time.Millisecond},
		"parts are small":         {5_000_000, 2, 10 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inFarm(t, options{nodes: 3, hub: hub.Config{Rate: rate}}, func(f *farm) {
				l, hosts := f.addLayer(c.size, c.owner), f.hosts[:2]
				took := f.onAll(hosts, func(h *host) error {
					var group errgroup.Group
					for i := range parts {
						group.Go(func() error { return h.get(l, c.size/parts*i, c.size/parts*(i+1)) })
						time.Sleep(c.apart)
					}
					return group.Wait()
				})
				if alone := time.Duration(c.size) * time.Second / rate; took > alone*13/10 {
					f.t.Errorf("the ranges took %v; want at most 1.3 times %v", took, alone)
				}
				time.Sleep(time.Minute)
				f.checkCopies(c.size, 1.1)
				for i, h := range hosts {
					if _, err := h.store.Stat(l.digest); err != nil {
						f.t.Errorf("the layer on host %d: %v; want it cached", i, err)
					}
				}
			})
		})
	}
}
