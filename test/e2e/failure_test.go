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

// brokenName is the hostname of a faulty upstream that the node uses instead of Docker Hub.
const brokenName = "broken.example"

const appImage = "docker.io/library/app:1"

// errNotYet indicates that a polled condition is not yet true.
var errNotYet = errors.New("condition not yet met")

// If the node's upstream fails but the host can still reach Docker Hub, the engines must fall back to pulling the image
// directly (P3).
func TestEnginesFallBackOnUpstreamFailure(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	registry, host := w.addBrokenUpstream(t, "broken")
	engines := w.startEngines(t, host)

	for i, c := range []struct {
		name  string
		fault hub.Fault
	}{
		{"timeout", hub.Fault{Do: hub.Hang}},
		{"connection reset", hub.Fault{Do: hub.Down}},
		// Keep Retry-After short, because podman waits that long between each of its five attempts.
		{"rate limit", hub.Fault{
			Kind:   hub.Manifest,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
			Wait:   2 * time.Second,
		}},
		{"server error", hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusInternalServerError}},
		{"connection refused", hub.Fault{}}, // the registry is shut down before the node starts
	} {
		t.Run(c.name, func(t *testing.T) {
			spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(410+10*i), 2*mib, 4096)}
			image := w.image(t, w.hub, "library/app", "1", spec)
			w.put(t, registry, "library/app", "1", image)

			if err := errors.Join(registry.ClearFault(""), host.RemoveNodeData()); err != nil {
				t.Fatal(err)
			}
			registry.Reset()
			if c.fault.Do != "" {
				registry.MustFault(c.fault)
			} else if err := registry.Close(); err != nil {
				t.Fatal(err)
			}

			// Each fault gets a new node, because a node remembers that its upstream has failed.
			node := w.nodes(t, []*netfarm.Host{host}, brokenUpstream)[0]
			defer node.Kill()

			w.pullConcurrently(t, engines, appImage, image)
			if c.fault.Do != "" {
				checkFaultApplied(t, registry, c.name)
			}

			// containerd falls back separately for each request, so it can still get blobs from the node.
			layer := image.Layers[0]
			if got, want := w.hub.Stats().Blobs[layer.Digest.String()].Bytes, 2*layer.Size; got < want {
				t.Errorf("Docker Hub sent %d layer bytes; want at least %d (for dockerd and podman)", got, want)
			}
		})
	}
}

// checkFaultApplied checks that an injected fault has affected a request or connection since the registry was started
// or last reset.
func checkFaultApplied(t *testing.T, registry *hub.Hub, name string) {
	t.Helper()
	if registry.Stats().Faulted == 0 {
		t.Errorf("upstream applied fault %q to 0 requests; want at least 1", name)
	}
}

// brokenUpstream configures a node to use brokenName as its upstream for docker.io.
const brokenUpstream = "upstreams: {docker.io: {url: \"https://" + brokenName + "\", timeout: 3s}}\n"

// addBrokenUpstream starts a separate registry at brokenName and adds a host that can resolve that name.
func (w *world) addBrokenUpstream(t *testing.T, name string) (*hub.Hub, *netfarm.Host) {
	t.Helper()
	registry := w.upstream(t, name+"-hub", hub.Config{}, netfarm.OneName(brokenName))
	return registry, w.hosts(t, name, 1)[0]
}

// startEngines returns dockerd, containerd and podman clients, in that order, that use the host's node as their mirror.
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

func runConcurrently(funcs ...func()) {
	var group errgroup.Group
	for _, fn := range funcs {
		group.Go(func() error { fn(); return nil })
	}
	_ = group.Wait()
}

// If an upstream blob download is truncated or stalls, the node resumes it and the engines' pulls succeed.
func TestInterruptedBlobDownloadResumes(t *testing.T) {
	t.Parallel()
	for name, do := range map[string]hub.Effect{"truncated": hub.CutAt, "stalled": hub.HangAt} {
		t.Run(name, func(t *testing.T) {
			if do == hub.CutAt {
				systemtest.OnlyLong(t, "TestNewerEnginesShareOneUpstreamDownload covers truncated downloads")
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
			w.pullConcurrently(t, w.startEngines(t, hosts[0]), appImage, image)

			stats := w.hub.Stats().Blobs[big.Digest.String()]
			if stats.Gets < 2 || stats.Bytes != big.Size {
				t.Errorf("upstream sent %d layer bytes in %d requests (%d range requests); "+
					"want %d bytes in at least 2 requests",
					stats.Bytes, stats.Gets, stats.Ranges, big.Size)
			}
		})
	}
}

// A pull must succeed even if the upstream, such as a cold cache, takes longer than FirstByteTimeout to respond. podman
// would neither retry nor fall back if the node returned an error.
func TestPodmanPullWaitsForSlowFirstByte(t *testing.T) {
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

	w.within(t, pullTime, "podman pull", func(ctx context.Context) error { return podman.Pull(ctx, appImage) })
	checkFaultApplied(t, w.hub, "slow first byte")
	if got := w.hub.Stats().Blobs[layer.Digest.String()]; got.Gets > 2 || got.Bytes != layer.Size {
		// Two requests are allowed, because the node retries an unanswered request on a new connection.
		t.Errorf("upstream stats for the layer = %+v; want %d bytes in at most 2 requests", got, layer.Size)
	}
}

// If the upstream serves manifests but blob requests hang, every pull must succeed or fail within a time limit. After
// the upstream recovers, pulls must succeed again (P3).
func TestEnginesDoNotHangOnStalledBlobs(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(43, 2*mib, 300<<10)})
	registry, host := w.addBrokenUpstream(t, "hang")
	w.put(t, registry, "library/app", "1", image)
	registry.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Hang})

	w.nodes(t, []*netfarm.Host{host}, brokenUpstream)
	docker := w.dockerds(t, []*netfarm.Host{host})[0]
	podman, err := host.NewPodman(mirrors)
	if err != nil {
		t.Fatal(err)
	}

	const limit = 2 * time.Minute
	runConcurrently(
		func() {
			w.within(t, limit, "docker pull while blob requests hang", func(ctx context.Context) error {
				return docker.Pull(ctx, "app:1")
			})
		},
		func() {
			w.within(t, limit, "podman pull while blob requests hang", func(ctx context.Context) error {
				// podman does not fall back to the upstream for blobs, so the pull may fail, but it must not time out.
				_ = podman.Pull(ctx, appImage)
				return ctx.Err()
			})
		},
	)
	checkFaultApplied(t, registry, "stalled blobs")

	if err := registry.ClearFault(""); err != nil {
		t.Fatal(err)
	}
	w.within(t, limit, "podman pull after upstream recovery", func(ctx context.Context) error {
		return process.Poll(ctx, func(ctx context.Context) error { return podman.Pull(ctx, appImage) })
	})
}

// Engines fall back to the upstream if the node is killed during a pull or is already down when the pull starts.
func TestEnginesFallBackWhenNodeIsKilled(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "containerd", "ctr", "podman")
	first := w.image(t, w.hub, "team/first", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(44, 4*mib)})
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(45, 2*mib, 4096)})
	hosts := w.hosts(t, "h", 1)
	node := w.nodes(t, hosts, "")[0]
	engines := w.startEngines(t, hosts[0])

	// Stall the upstream halfway through the layer, so that the node is killed while dockerd is downloading from it.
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
	w.within(t, 2*time.Minute, "docker pull interrupted by node crash", func(ctx context.Context) error {
		select {
		case err := <-pulled:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	})

	w.pullConcurrently(t, engines, appImage, image)
}
