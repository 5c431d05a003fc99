package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	testGrant = "SECRET"
	pullTime  = 10 * time.Minute
	stable    = "docker.io/team/web:stable"
)

func webImage(content string) oci.Image {
	return oci.Image{
		Repository: oci.Repository{Upstream: oci.DockerHub, Path: "team/web"},
		Digest:     oci.FromBytes(oci.SHA256, []byte(content)),
	}
}

// A host fakes both the node and the container engine, so that the worker can be tested in virtual time. Tests with
// real engines are in test/e2e.
type host struct {
	ordersChanged chan struct{} // wakes up a blocked EngineOrders call

	mu      sync.Mutex
	orders  p2pengineapi.Orders
	report  p2pengineapi.Report
	images  map[string]oci.Image // the engine's images, keyed by name
	built   oci.Image            // the only image that did not come from a pull
	pullErr error
	nodeErr error
	pulls   int // number of pulls started
	pulling int // number of pulls in progress
	calls   int // number of calls to describe and containers

	naming  p2pengineapi.Naming
	running []container
	lists   int                         // number of calls to listTags
	onList  func(context.Context) error // may be nil
	hidden  string                      // a name that listTags omits

	reportedAt   time.Time
	onContainers func(context.Context) error // may be nil
}

// startHost runs a worker for the duration of the test. The engine initially contains the given images.
func startHost(t *testing.T, present ...oci.Image) *host {
	h := &host{
		ordersChanged: make(chan struct{}, 1),
		images:        map[string]oci.Image{},
		orders:        p2pengineapi.Orders{Version: "none"},
		naming:        naming(oci.DockerHub, "127.0.0.1:5000"),
	}
	h.orders.Naming = h.naming
	for _, i := range present {
		h.images[i.String()] = i
	}

	w := newWorker(h, func(context.Context) (driver, error) {
		return h, nil
	}, spaceCheck{}, slog.New(slog.DiscardHandler))
	var running sync.WaitGroup
	running.Go(func() { w.run(t.Context()) })
	t.Cleanup(running.Wait)
	return h
}

func (h *host) locked(f func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	f()
}

// setOrders gives the worker new instructions and waits until it has processed them. It does not advance virtual time.
func (h *host) setOrders(orders ...p2pengineapi.Order) {
	synctest.Wait()
	var pins []oci.Image
	for i, o := range orders {
		orders[i].Grant = testGrant
		for _, tag := range o.Tags {
			pins = append(pins, oci.Image{Repository: o.Image.Repository, Tag: tag, Digest: o.Image.Digest})
		}
	}

	h.locked(func() {
		h.orders = p2pengineapi.Orders{Version: fmt.Sprint(orders), Images: orders, Pins: pins, Naming: h.naming}
	})
	h.ordersChanged <- struct{}{}
	synctest.Wait()
}

// advance moves virtual time forward by d and waits until all other goroutines are blocked.
func (h *host) advance(d time.Duration) {
	h.locked(func() {}) // orders the test's earlier reads before the worker's next writes, which sleeping does not
	time.Sleep(d)
	synctest.Wait()
}

func (h *host) EngineOrders(ctx context.Context, r p2pengineapi.Report) (orders p2pengineapi.Orders, err error) {
	h.locked(func() {
		h.report = r
		h.reportedAt = time.Now()
		orders = h.orders
		err = h.nodeErr
	})
	if err != nil || orders.Version != r.Version {
		return orders, err
	}

	select {
	case <-ctx.Done():
	case <-h.ordersChanged:
	case <-time.After(p2pengineapi.MaxWait):
	}
	h.locked(func() { orders = h.orders })
	return orders, ctx.Err()
}

func (*host) mirror(context.Context) (engineconfig.Mirror, error) {
	return engineconfig.Mirror{Address: "127.0.0.1:5000"}, nil
}

func (*host) name() string                                { return "docker" }
func (*host) names(_ setup, repo oci.Repository) []string { return []string{repo.String()} }

func (h *host) describe(context.Context, engineconfig.Mirror) (setup, error) {
	h.locked(func() { h.calls++ })
	return setup{}, nil
}

func (h *host) containers(ctx context.Context) (running []container, err error) {
	var onContainers func(context.Context) error
	h.locked(func() {
		h.calls++
		running = h.running
		onContainers = h.onContainers
	})

	if onContainers != nil {
		err = onContainers(ctx)
	}
	return running, err
}

func (h *host) listTags(ctx context.Context, _ []oci.Image) (names []string, _ error) {
	var onList func(context.Context) error
	h.locked(func() {
		h.lists++
		names = slices.DeleteFunc(slices.Collect(maps.Keys(h.images)), func(n string) bool { return n == h.hidden })
		onList = h.onList
	})

	if onList != nil {
		if err := onList(ctx); err != nil {
			return nil, err
		}
	}
	return names, nil
}

func (h *host) inspect(ctx context.Context, name string) (found image, _ error) {
	h.locked(func() {
		d := h.images[name].Digest
		found = image{id: d.String(), name: name, digest: d}
	})
	return found, ctx.Err()
}

func (*host) findPulled(context.Context, setup, oci.Image) (image, error) { return image{}, nil }

func (h *host) wasPulled(_ context.Context, i image) (isPulled bool) {
	h.locked(func() { isPulled = i.digest != h.built.Digest })
	return isPulled
}

func (h *host) tag(_ context.Context, i image, name, tag string) error {
	h.locked(func() { h.images[name+":"+tag] = h.images[i.name] })
	return nil
}

func (h *host) pull(ctx context.Context, _ setup, wanted oci.Image, _ string) (err error) {
	h.locked(func() {
		h.pulls++
		h.pulling++
		err = h.pullErr
	})
	defer h.locked(func() { h.pulling-- })
	if err != nil {
		return err
	}

	if err := sleep.For(ctx, pullTime); err != nil {
		return err
	}
	h.locked(func() { h.images[wanted.String()] = wanted })
	return nil
}

func TestWorkerMovesTagDuringUnrelatedPull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old, next := webImage("1"), webImage("2")
		h := startHost(t, old)
		h.setOrders(p2pengineapi.Order{Image: next, Pull: true})
		h.setOrders(p2pengineapi.Order{Image: next, Pull: true},
			p2pengineapi.Order{Image: old, Tags: []string{"stable"}})

		if h.images[stable] != old || h.report.Version != h.orders.Version || h.pulling != 1 {
			t.Errorf("tag points to %v, report is %+v, %d pulls are active; want %v, a current report and 1 pull",
				h.images[stable], h.report, h.pulling, old)
		}
	})
}

func TestWorkerPullsRequestedImagesOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		waiting := webImage("0")
		first := webImage("1")
		second := webImage("2")
		h := startHost(t)

		h.setOrders(p2pengineapi.Order{Image: waiting}, p2pengineapi.Order{Image: first, Pull: true},
			p2pengineapi.Order{Image: second, Pull: true})
		h.advance(pullTime)
		want := map[oci.Image]p2pengineapi.ImageState{waiting: {}, first: {Present: true}, second: {}}
		if !maps.Equal(h.report.Images, want) {
			t.Errorf("report after the first pull = %v; want %v", h.report.Images, want)
		}

		h.advance(3 * pullTime)
		if want[second] = (p2pengineapi.ImageState{Present: true}); !maps.Equal(h.report.Images, want) || h.pulls != 2 {
			t.Errorf("report after %d pulls = %v; want 2 pulls and %v", h.pulls, h.report.Images, want)
		}
	})
}

func TestWorkerCancelsUnneededPull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startHost(t)
		h.setOrders(p2pengineapi.Order{Image: webImage("1"), Pull: true})
		h.setOrders()
		if h.pulls != 1 || h.pulling != 0 {
			t.Errorf("worker started %d pulls and %d are still running; want 1 pull that was then cancelled",
				h.pulls, h.pulling)
		}
	})
}

// When a pull fails, the worker reports the error with its credentials redacted, and retries with backoff.
func TestWorkerReportsAndRetriesFailedPull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startHost(t)
		i := webImage("1")

		h.locked(func() { h.pullErr = errors.New("password " + testGrant + " refused") })
		h.setOrders(p2pengineapi.Order{Image: i, Pull: true})
		if got := h.report.Images[i].Error; !strings.HasSuffix(got, "refused") || strings.Contains(got, testGrant) {
			t.Errorf("reported error = %q; want the engine's error with the secret redacted", got)
		}

		h.advance(10 * maxBackoff)
		if h.pulls < 10 || h.pulls > 14 {
			t.Errorf("worker attempted %d pulls in %v; want 10 to 14", h.pulls, 10*maxBackoff)
		}

		h.locked(func() { h.pullErr = nil })
		h.advance(2 * maxBackoff)
		if got := h.report.Images[i]; h.pulling != 1 || got.Error != "" {
			t.Errorf("after the engine recovered, %d pulls are active and the report is %+v; want 1 pull and no error",
				h.pulling, got)
		}
	})
}

func TestWorkerDoesNotChangeTagsWhileNodeIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pinned, manual := webImage("1"), webImage("2")
		h := startHost(t, pinned)
		h.setOrders(p2pengineapi.Order{Image: pinned, Tags: []string{"stable"}})

		h.locked(func() { h.nodeErr = errors.New("down") })
		h.advance(p2pengineapi.MaxWait)
		h.locked(func() { h.images[stable] = manual })
		h.advance(time.Minute)
		if h.images[stable] != manual {
			t.Error("worker reverted a manual tag change while the node was down; want the tag unchanged")
		}

		h.locked(func() { h.nodeErr = nil })
		h.advance(nodeRetryDelay)
		if h.images[stable] != pinned {
			t.Error("worker did not restore the pinned tag after the node recovered")
		}
	})
}

// An idle worker calls the container engine at most eight times per minute (P10).
func TestWorkerPollsRarelyWhenIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startHost(t)
		h.advance(time.Hour)
		if h.calls > 8*60 || h.lists > 0 {
			t.Errorf("idle worker made %d calls and listed the tags %d times in an hour; want at most 480 and 0",
				h.calls, h.lists)
		}
	})
}

func TestFarmName(t *testing.T) {
	s := setup{naming: naming(oci.DockerHub, "127.0.0.1:5000")}
	d := webImage("1").Digest
	for name, want := range map[string]string{
		"nginx:1":                                  "docker.io/library/nginx",
		"team/web@" + d.String():                   "docker.io/team/web@" + d.String(),
		"localhost:5000/team/web":                  "docker.io/team/web",
		"127.0.0.1:5000/farm.internal/team/web:v2": "farm.internal/team/web",
		"127.0.0.1:05000/example.com__8443/web":    "example.com:8443/web",
		"localhost:6000/web":                       "localhost:6000/web",
		d.String():                                 "/",
		"":                                         "/",
	} {
		if got := s.farmName(name).String(); got != want {
			t.Errorf("normalized form of image name %q = %q; want %q", name, got, want)
		}
	}
}

// A container keeps running after its upstream is removed from the configuration. A block must still find its digest.
func TestRunningImageOfUnconfiguredUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		name := "localhost:5000/unconfigured.example/x@" + webImage("1").Digest.String()
		h := startHost(t)
		h.locked(func() { h.running = []container{{imageName: name}} })
		h.setOrders()

		if got, want := fmt.Sprint(h.report.Running), "map["+name+":1]"; got != want {
			t.Errorf("running images = %s; want %s", got, want)
		}
	})
}

// The catalog records the running images, so p2pengine must not report them before it knows their names in the farm.
func TestRunningImagesWaitForNaming(t *testing.T) {
	web := webImage("1")
	h := &host{running: []container{{imageName: "localhost:5000/team/web@" + web.Digest.String()}}}
	connect := func(context.Context) (driver, error) { return h, nil }
	w := newWorker(h, connect, spaceCheck{}, slog.New(slog.DiscardHandler))

	if first := w.round(t.Context()); first.Error != "" || len(first.Running) > 0 {
		t.Errorf("report before the first orders = %+v; want no error and no running images", first)
	}

	w.orders = p2pengineapi.Orders{Version: "1", Naming: naming(oci.DockerHub, "127.0.0.1:5000")}
	if got := w.round(t.Context()).Running; len(got) != 1 || got[web] != 1 {
		t.Errorf("running images after the first orders = %v; want one container of %s", got, web)
	}
}

// Image names for Docker use "localhost" if the node listens on 127.0.0.1, and the node's IP address otherwise.
func TestDockerImageNamesUseListenAddress(t *testing.T) {
	repo := oci.Repository{Upstream: "ghcr.io", Path: "web"}
	for listen, want := range map[string]string{
		"127.0.0.1:5000": "localhost:5000",
		"127.0.0.2:5000": "127.0.0.2:5000",
	} {
		s := setup{registry: netip.MustParseAddrPort(listen)}
		if got := new(docker).names(s, repo)[0]; got != want+"/ghcr.io/web" {
			t.Errorf("image name with the node listening on %s = %s; want registry %s", listen, got, want)
		}
	}
}
