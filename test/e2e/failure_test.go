//go:build system

package e2e

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// brokenName is the host of an upstream that the node uses in place of Docker Hub.
const brokenName = "broken.example"

const appImage = "docker.io/library/app:1"

// errNotYet says that a condition does not hold yet.
var errNotYet = errors.New("not yet")

// The node cannot use its upstream, but the host can. The engines must still get the image, directly from the upstream
// (P3).
func TestAnEngineFallsBackWhenTheNodesUpstreamFails(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	registry, host := w.behind(t, "broken")
	engines := w.startEngines(t, host)
	for i, c := range []struct {
		name  string
		fault hub.Fault
	}{
		{"hangs", hub.Fault{Do: hub.Hang}},
		{"resets", hub.Fault{Do: hub.Down}},
		// podman asks five times, as long after each other as it is told to wait.
		{"limits", hub.Fault{
			Kind:   hub.Manifest,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
			Wait:   2 * time.Second,
		}},
		{"fails", hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusInternalServerError}},
		{"gone", hub.Fault{}}, // not there at all, from before the node's start
	} {
		t.Run(c.name, func(t *testing.T) {
			spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(410+10*i), 2*mib, 4096)}
			image := w.image(t, w.hub, "library/app", "1", spec)
			w.put(t, registry, "library/app", "1", image)
			if err := errors.Join(registry.ClearFault(""), host.RemoveNodeData()); err != nil {
				t.Fatal(err)
			}
			if c.fault.Do != "" {
				registry.MustFault(c.fault)
			} else if err := registry.Close(); err != nil {
				t.Fatal(err)
			}
			// Each fault gets a new node, because a node remembers that its upstream has failed.
			node := w.nodes(t, []*netfarm.Host{host}, brokenUpstream)[0]
			defer node.Kill()
			w.pullAtOnce(t, engines, appImage, image)
		})
	}
}

// brokenUpstream is the configuration of a node with brokenName as its upstream.
const brokenUpstream = "upstreams: {docker.io: {url: \"https://" + brokenName + "\", timeout: 3s}}\n"

// behind adds a host whose node uses a separate registry under brokenName.
func (w *world) behind(t *testing.T, name string) (*hub.Hub, *netfarm.Host) {
	t.Helper()
	registry := w.upstream(t, name+"-hub", hub.Config{}, netfarm.OneName(brokenName))
	return registry, w.hosts(t, name, 1)[0]
}

// startEngines returns dockerd, containerd and podman on a host, in this order. Each has the host's node as its mirror.
func (w *world) startEngines(t *testing.T, host *netfarm.Host) []client {
	t.Helper()
	docker := w.dockerds(t, []*netfarm.Host{host})[0]
	dockerd := client{name: "dockerd", pull: func(ctx context.Context, image string) (string, error) {
		return dockerPull(ctx, docker, image)
	}}
	return []client{dockerd, w.containerd(t, host)[0], w.containersTools(t, host)[0]}
}

func dockerPull(ctx context.Context, docker *netfarm.Docker, image string) (string, error) {
	if err := docker.Pull(ctx, image); err != nil {
		return "", err
	}
	id, err := docker.ImageID(ctx, image)
	return strings.TrimPrefix(id, "sha256:"), err
}

func atOnce(do ...func()) {
	var group errgroup.Group
	for _, one := range do {
		group.Go(func() error { one(); return nil })
	}
	_ = group.Wait()
}

// The upstream stops once in the middle of a blob. The node resumes the download, and the engines notice nothing.
func TestABlobThatIsCutInTheMiddleIsResumed(t *testing.T) {
	t.Parallel()
	for name, do := range map[string]hub.Effect{"cut": hub.CutAt, "hanging": hub.HangAt} {
		t.Run(name, func(t *testing.T) {
			if do == hub.CutAt {
				systemtest.OnlyLong(t, "TestNewerEnginesPullOnce cuts a layer")
			}
			t.Parallel()
			w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
			image := w.image(t, w.hub, "library/app", "1",
				images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(42, 8*mib, 4096)})
			big := image.Layers[0]
			const at = 3*mib + 1234
			w.hub.MustFault(hub.Fault{
				Kind:   hub.Blob,
				Method: http.MethodGet,
				Ref:    big.Digest.String(),
				Do:     do,
				At:     at,
				Count:  1,
			})
			hosts := w.hosts(t, "h", 1)
			w.nodes(t, hosts, "")
			w.pullAtOnce(t, w.startEngines(t, hosts[0]), appImage, image)
			stats := w.hub.Stats().Blobs[big.Digest.String()]
			if stats.Gets < 2 || stats.Bytes != big.Size {
				t.Errorf("%d bytes of the layer crossed the upstream link in %d requests, %d of them for a range; "+
					"want %d bytes, and a resumed read",
					stats.Bytes, stats.Gets, stats.Ranges, big.Size)
			}
		})
	}
}

// The upstream is a cache that is silent for longer than the node's FirstByteTimeout. podman would not try again, nor
// fall back.
func TestAnEngineWaitsForAnUpstreamThatIsSilentAtFirst(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "podman")
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(46, 2*mib)})
	layer := image.Layers[0]
	w.hub.MustFault(hub.Fault{
		Kind:   hub.Blob,
		Method: http.MethodGet,
		Ref:    layer.Digest.String(),
		Do:     hub.Delay,
		Wait:   12 * time.Second,
	})
	hosts := w.hosts(t, "h", 1)
	w.nodes(t, hosts, "")
	podman, err := hosts[0].NewPodman(mirrors)
	if err != nil {
		t.Fatal(err)
	}
	w.within(t, pullTime, "podman", func(ctx context.Context) error { return podman.Pull(ctx, appImage) })
	if got := w.hub.Stats().Blobs[layer.Digest.String()]; got.Gets > 2 || got.Bytes != layer.Size {
		// A silent request is repeated on a new connection, in case a NAT gateway has forgotten the old one.
		t.Errorf("the upstream saw %+v for a layer of %d bytes; want one copy", got, layer.Size)
	}
}

// The upstream sends manifests but no blobs. Each pull must end, with or without success. When the upstream works
// again, a later pull must succeed (P3).
func TestBlobsThatHangDoNotHoldAnEngineForGood(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(43, 2*mib, 300<<10)})
	registry, host := w.behind(t, "hang")
	w.put(t, registry, "library/app", "1", image)
	registry.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Hang})
	w.nodes(t, []*netfarm.Host{host}, brokenUpstream)
	docker := w.dockerds(t, []*netfarm.Host{host})[0]
	podman, err := host.NewPodman(mirrors)
	if err != nil {
		t.Fatal(err)
	}
	const limit = 2 * time.Minute
	atOnce(
		func() {
			w.within(t, limit, "dockerd, blobs hanging", func(ctx context.Context) error {
				return docker.Pull(ctx, "app:1")
			})
		},
		func() {
			w.within(t, limit, "podman, blobs hanging", func(ctx context.Context) error {
				// podman does not fall back for a blob: it is its right to fail, in time.
				_ = podman.Pull(ctx, appImage)
				return ctx.Err()
			})
		},
	)
	if err := registry.ClearFault(""); err != nil {
		t.Fatal(err)
	}
	w.within(t, limit, "podman, the upstream being well again", func(ctx context.Context) error {
		return process.Poll(ctx, func(ctx context.Context) error { return podman.Pull(ctx, appImage) })
	})
}

// The node is killed during a pull, and is missing in the next one. The engines then use the upstream.
func TestAnEngineFallsBackWhenItsNodeIsKilled(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	first := w.image(t, w.hub, "team/first", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(44, 4*mib)})
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(45, 2*mib, 4096)})
	hosts := w.hosts(t, "h", 1)
	node := w.nodes(t, hosts, "")[0]
	engines := w.startEngines(t, hosts[0])

	// The layer stops in the middle at the stand-in, so that the node is killed while its client reads.
	layer := first.Layers[0].Digest.String()
	id := w.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: layer, Do: hub.HangAt, At: 2 * mib})
	pulled := make(chan error, 1)
	go func() { pulled <- errorOf(engines[0].pull(w.ctx, "team/first:1")) }()
	err := process.Poll(w.ctx, func(context.Context) error {
		if w.hub.Stats().Blobs[layer].Bytes < 2*mib {
			return errNotYet
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	node.Kill()
	if err := w.hub.ClearFault(id); err != nil {
		t.Fatal(err)
	}
	w.within(t, 2*time.Minute, "dockerd, the node being killed meanwhile", func(ctx context.Context) error {
		select {
		case err := <-pulled:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	})
	w.pullAtOnce(t, engines, appImage, image)
}
