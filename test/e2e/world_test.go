//go:build system

package e2e

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const mib = 1 << 20

// dockerMirror is the daemon.json configuration described in docs/engines.md.
var dockerMirror = map[string]any{"registry-mirrors": []string{"http://127.0.0.1:5000"}}

// A world is a test environment that consists of a farm of hosts and a mock Docker Hub.
type world struct {
	ctx      context.Context // cancelled when the test finishes or times out
	programs programs
	farm     *netfarm.Farm
	hub      *hub.Hub
	names    map[string]netip.Addr // hostnames that new hosts can resolve
}

// newWorld returns a test environment with no hosts. It skips the test if a required program is not installed.
func newWorld(t *testing.T, needs ...string) *world {
	t.Helper()
	return newWorldWithTimeout(t, testLimit, needs...)
}

// newWorldWithTimeout is like newWorld, but uses a custom test timeout.
func newWorldWithTimeout(t *testing.T, limit time.Duration, needs ...string) *world {
	t.Helper()
	w := &world{farm: systemtest.NewFarm(t, needs...), programs: build(t), names: map[string]netip.Addr{}}
	w.ctx = systemtest.Context(t, limit)
	t.Cleanup(func() {
		if t.Failed() {
			w.saveMetrics()
		}
	})

	w.hub = w.upstream(t, "hub", hub.Config{}, netfarm.DockerHub())
	return w
}

// upstream starts a mock registry on a dedicated host. Hosts that are added later can resolve its hostnames.
func (w *world) upstream(t *testing.T, name string, cfg hub.Config, names netfarm.HubNames) *hub.Hub {
	t.Helper()
	h, err := w.farm.AddHost(w.ctx, name, netfarm.NetworkLink{})
	if err != nil {
		t.Fatal(err)
	}

	started, err := h.StartHub(w.ctx, cfg, names)
	if err != nil {
		t.Fatal(err)
	}
	maps.Copy(w.names, names.At(h))
	return started
}

// hosts adds n hosts named <prefix>1, <prefix>2 and so on.
func (w *world) hosts(t *testing.T, prefix string, n int) []*netfarm.Host {
	t.Helper()
	hosts := make([]*netfarm.Host, n)
	for i := range hosts {
		h, err := w.farm.AddHost(w.ctx, fmt.Sprintf("%s%d", prefix, i+1), netfarm.NetworkLink{})
		if err == nil {
			err = h.Resolve(w.names)
		}
		if err != nil {
			t.Fatal(err)
		}
		hosts[i] = h
	}
	return hosts
}

// nodes starts a node on each host and waits until the nodes form one farm. It appends config to each node's
// configuration file and env to its environment.
func (w *world) nodes(t *testing.T, hosts []*netfarm.Host, config string, env ...string) []*netfarm.Node {
	t.Helper()
	nodes := make([]*netfarm.Node, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		nodes[i], err = w.startNode(h, hosts, config, env...)
		return err
	})

	if err := netfarm.WaitFarm(w.ctx, nodes...); err != nil {
		t.Fatal(err)
	}
	return nodes
}

// startNode starts a node on h. The first host's node bootstraps the farm, and the other nodes join it.
func (w *world) startNode(h *netfarm.Host, farm []*netfarm.Host, config string, env ...string) (*netfarm.Node, error) {
	return h.StartNode(w.ctx,
		netfarm.NodeSpec{Program: w.programs.p2pd, Seeds: farm, Config: "log: {level: debug}\n" + config, Env: env})
}

// dockerds starts dockerd on each host, with the local node as its mirror.
func (w *world) dockerds(t *testing.T, hosts []*netfarm.Host) []*netfarm.Docker {
	t.Helper()
	docker := make([]*netfarm.Docker, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		docker[i], err = h.StartDockerd(w.ctx, dockerMirror)
		return err
	})
	return docker
}

// onAll calls do concurrently for each element of list, and stops the test if any call fails.
func onAll[T any](t *testing.T, list []T, do func(int, T) error) {
	t.Helper()
	var group errgroup.Group
	for i, elem := range list {
		group.Go(func() error { return do(i, elem) })
	}
	if err := group.Wait(); err != nil {
		t.Fatal(err)
	}
}

// image builds an image and adds it to a registry.
func (w *world) image(t *testing.T, registry *hub.Hub, repo, tag string, spec images.Spec) *images.Image {
	t.Helper()
	image, err := images.Build(w.ctx, filepath.Join(w.farm.Dir(), "images"), spec)
	if err != nil {
		t.Fatal(err)
	}
	w.put(t, registry, repo, tag, image)
	return image
}

// put adds an image to a registry.
func (w *world) put(t *testing.T, registry *hub.Hub, repo, tag string, image *images.Image) {
	t.Helper()
	if err := image.AddTo(registry, repo, tag); err != nil {
		t.Fatal(err)
	}
}

// within calls do with a context that expires after limit, and fails the test if do returns an error.
func (w *world) within(t *testing.T, limit time.Duration, what string, do func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(w.ctx, limit)
	defer cancel()

	start := time.Now()
	if err := do(ctx); err != nil {
		t.Errorf("%s failed after %v: %v", what, time.Since(start).Round(time.Millisecond), err)
		return
	}
	systemtest.Notef(t, "%s took %v", what, time.Since(start).Round(time.Millisecond))
}

// saveMetrics writes each running node's metrics to its log directory.
func (w *world) saveMetrics() {
	for _, h := range w.farm.Hosts() {
		if text := metricsOf(h); text != nil {
			_ = os.WriteFile(filepath.Join(h.Dir(), "metrics.log"), text, 0o644)
		}
	}
}

// metricsOf returns the metrics of the host's node in the text format, or nil if no node responds.
func metricsOf(h *netfarm.Host) []byte {
	client := h.Client()
	client.Timeout = 5 * time.Second
	resp, err := client.Get("http://127.0.0.1:5080/metrics")
	if err != nil {
		return nil
	}
	defer func() { _ = resp.Body.Close() }()

	text, _ := io.ReadAll(resp.Body)
	return text
}
