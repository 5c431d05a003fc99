package slow

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
)

// P3.
func TestPrefetchCausesNoErrorAtAnUpstreamThatLimitsDownloads(t *testing.T) {
	const rate = 4 * mib
	for name, c := range map[string]struct{ nodes, limit, count, size int }{
		"10 at once":                  {3, 10, 40, 300 << 10},
		"as many as the client reads": {3, 3, 40, 300 << 10},
		"large layers":                {1, 3, 8, 7 * mib},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inFarm(t, options{nodes: c.nodes, hub: hub.Config{Rate: rate, MaxDownloads: c.limit}}, func(f *farm) {
				layers := f.addImage(c.count, c.size, -1)
				took := f.onAll(f.hosts[:1], func(h *host) error { return h.pull(layers, 3) })
				if most := time.Duration(c.count*c.size)*time.Second/rate + 10*time.Second; took > most {
					f.t.Errorf("the pull took %v; want at most %v", took, most)
				}
				f.checkCopies(c.count*c.size, 1)
			})
		})
	}
}

func TestADownloadThatTheUpstreamAlwaysRefusesEndsWithItsAnswer(t *testing.T) {
	t.Parallel()
	for retryAfter, most := range map[time.Duration]time.Duration{0: time.Minute, time.Hour: 0} {
		inFarm(t, options{nodes: 2}, func(f *farm) {
			l := f.addLayer(mib, 0)
			f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Status, Status: http.StatusTooManyRequests, Wait: retryAfter})
			r, err := f.hosts[1].ask(http.MethodGet, "blobs/"+l.digest.String(), "")
			if err != nil || r.status != http.StatusTooManyRequests || r.headers > most {
				f.t.Errorf("Retry-After %v: GET = %d after %v, %v; want 429 within %v", retryAfter, r.status, r.headers, err, most)
			}
		})
	}
}

func TestAPullThatEndsEarlyCostsTheUpstreamLittle(t *testing.T) {
	const count, read, size = 40, 3, 300 << 10
	for name, c := range map[string]struct {
		rate   int64
		unread int // layers
	}{"fast link": {10 * mib, 7}, "slow link": {100_000, 0}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inFarm(t, options{nodes: 3, hub: hub.Config{Rate: c.rate}}, func(f *farm) {
				layers := f.addImage(count, size, -1)
				f.onAll(f.hosts[:1], func(h *host) error { return h.pull(layers[10:10+read], read) }) // the engine has the first ten
				time.Sleep(5 * time.Minute)
				if got := f.hub.Stats().BlobBytes; got != int64(read+c.unread)*size {
					f.t.Errorf("the upstream sent %d layers; want the %d that were read and %d more", got/size, read, c.unread)
				}
			})
		})
	}
}
