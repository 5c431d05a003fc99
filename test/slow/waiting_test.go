package slow

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
)

// P1, P3.
func TestAPullFromASlowUpstreamTakesNoLongerThanWithoutTheFarm(t *testing.T) {
	const count, size = 12, 2 * mib
	for name, c := range map[string]struct {
		rate   int64
		atOnce int
	}{
		"4 Mbit/s, 3 layers at once":   {500_000, 3},
		"2 Mbit/s, all layers at once": {250_000, count},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inFarm(t, options{nodes: 3, hub: hub.Config{Rate: c.rate}}, func(f *farm) {
				layers := f.addImage(count, size, -1)
				took := f.onAll(f.hosts[1:], func(h *host) error { return h.pull(layers, c.atOnce) })
				if direct := count * size * time.Second / time.Duration(c.rate); took > direct*11/10 {
					f.t.Errorf("the pull took %v; want at most 1.1 times %v", took, direct)
				}
				f.checkCopies(count*size, 1)
			})
		})
	}
}

func TestLayersWaitForTheirTurnAtASlowUpstream(t *testing.T) {
	t.Parallel()
	const count, size = 60, 64 << 10 // more than a node reads at once
	inFarm(t, options{nodes: 2, hub: hub.Config{Rate: 200_000}}, func(f *farm) {
		layers := f.addImage(count, size, 0)
		f.onAll(f.hosts[1:], func(h *host) error { return h.pull(layers, count) })
	})
}

// P3, P10.
func TestAPullWorksWhenPiecesAreSlowBetweenNodes(t *testing.T) {
	const count, size = 6, 3 * mib
	for name, o := range map[string]options{
		"upload limit":     {nodes: 3, upload: mib},
		"low upload limit": {nodes: 3, upload: mib / 4},
		"slow link":        {nodes: 2, linkRate: 300_000},
	} {
		for _, cached := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, cached %v", name, cached), func(t *testing.T) {
				t.Parallel()
				inFarm(t, o, func(f *farm) {
					layers := f.addImage(count, size, 0)
					pull := func(h *host) error { return h.pull(layers, count) }
					if cached {
						f.onAll(f.hosts[:1], pull)
					}
					f.onAll(f.hosts[1:], pull)
					f.checkCopies(count*size, 1)
				})
			})
		}
	}
}

func TestAClientWaitsForAnUpstreamThatIsSilentAtFirst(t *testing.T) {
	t.Parallel()
	inFarm(t, options{nodes: 3}, func(f *farm) {
		image := f.addImage(1, 2*mib, 1)
		for _, kind := range []hub.Kind{hub.Manifest, hub.Blob} {
			f.hub.MustFault(hub.Fault{Kind: kind, Method: http.MethodGet, Do: hub.Delay, Wait: 25 * time.Second})
		}
		f.onAll(f.hosts, func(h *host) error { return h.pull(image, 1) })
		f.checkCopies(2*mib, 1)

		f.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodHead, Do: hub.Delay, Wait: 25 * time.Second})
		unnamed := f.addLayer(2*mib, 1) // so the upstream is asked about it first, and is silent twice
		f.onAll(f.hosts, func(h *host) error {
			r, err := h.ask(http.MethodGet, "blobs/"+unnamed.digest.String(), "bytes=5-9")
			if err == nil && string(r.body) != string(unnamed.data[5:10]) {
				return fmt.Errorf("GET of a range: status %d", r.status)
			}
			return err
		})
	})
}

// P3.
func TestAClientWaitsForASilentUpstreamOnlyUntilItsTimeout(t *testing.T) {
	t.Parallel()
	for configured, want := range map[time.Duration]time.Duration{0: time.Minute, 3 * time.Minute: 3 * time.Minute} {
		inFarm(t, options{nodes: 3, timeout: configured}, func(f *farm) {
			image := f.addImage(1, 2*mib, 1)
			f.onAll(f.hosts, func(h *host) error { return h.pull(nil, 1) })
			f.hub.MustFault(hub.Fault{Do: hub.Hang})
			for _, path := range []string{"blobs/" + image[0].digest.String(), "manifests/other"} {
				f.onAll(f.hosts, func(h *host) error {
					r, err := h.ask(http.MethodGet, path, "")
					if err == nil && (r.status != http.StatusServiceUnavailable || r.headers != want) {
						return fmt.Errorf("GET %s: status %d after %v; want 503 after %v", path, r.status, r.headers, want)
					}
					if err == nil && !strings.Contains(string(r.body), "docker.io") {
						return fmt.Errorf("GET %s: %s; want that the upstream is at fault", path, r.body)
					}
					return err
				})
			}
		})
	}
}
