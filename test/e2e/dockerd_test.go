//go:build system

package e2e

import (
	"context"
	"encoding/json"
	"runtime"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// maxUpstreamRatio is the maximum ratio of upstream traffic, including HTTP and TLS overhead, to image size.
const maxUpstreamRatio = 1.002

// When four hosts pull an uncached image concurrently, the farm downloads it only once, regardless of its format (P1).
func TestDockerHostsShareOneUpstreamDownload(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker")
	quay := w.upstream(t, "quay", hub.Config{AuthOff: true, NoRedirect: true}, netfarm.OneName("quay.io"))
	hosts := w.hosts(t, "h", 4)
	docker := w.dockerds(t, hosts)
	// On a busy machine, the pulls can start more than the default tag_ttl apart, and then each resolves the tag again.
	w.nodes(t, hosts, "upstreams: {docker.io: {tag_ttl: 1h}, quay.io: {}}\n")

	t.Run("Docker schema 2 image", func(t *testing.T) {
		image := w.image(t, w.hub, "library/app", "1", images.Spec{
			Docker:      true,
			Compression: images.GzipStored,
			Layers:      images.RandomLayers(1, 64*mib, 32*mib, 8*mib, 100<<10),
		})
		pullOnAll(t, w, docker, "app:1", image)
		checkDownloadedOnce(t, w.hub, map[string]*images.Image{"library/app:1": image})

		stats := w.hub.Stats()
		ratio := float64(stats.SocketBytes) / float64(image.UniqueBytes())
		systemtest.Notef(t,
			"upstream traffic: %d bytes (%.5f times the image size), %d connections, %d token requests",
			stats.SocketBytes, ratio, stats.Connections, stats.TokenRequests)
		if ratio > maxUpstreamRatio {
			t.Errorf("upstream traffic = %.5f times the image size; want at most %v; sockets: %v",
				ratio, maxUpstreamRatio, stats.Sockets)
		}
		if stats.ManifestHeads > 1 {
			t.Errorf("upstream received %d manifest HEAD requests; want at most 1", stats.ManifestHeads)
		}
	})

	t.Run("OCI image", func(t *testing.T) {
		w.hub.Reset()
		image := w.image(t, w.hub, "team/tool", "v1.2", images.Spec{
			Compression: images.Gzip,
			Layers:      images.RandomLayers(2, 8*mib, 3*mib, 2048),
		})
		pullOnAll(t, w, docker, "team/tool:v1.2", image)
		checkDownloadedOnce(t, w.hub, map[string]*images.Image{"team/tool:v1.2": image})
	})

	t.Run("multi-platform image", func(t *testing.T) {
		w.hub.Reset()
		pullOnePlatform(t, w, docker)
	})

	t.Run("registry name in path", func(t *testing.T) {
		image := w.image(t, quay, "team/tool", "1",
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(5, 4*mib)})
		pullOnAll(t, w, docker, "127.0.0.1:5000/quay.io/team/tool:1", image)
		checkDownloadedOnce(t, quay, map[string]*images.Image{"team/tool:1": image})
	})

	t.Run("status totals", func(t *testing.T) {
		status := w.status(t, hosts[0])
		if status.Totals.Answered != len(hosts) || !status.Ring.Agree {
			t.Errorf("p2pctl status: %d nodes responded (hash rings agree: %t); want %d nodes with the same ring",
				status.Totals.Answered, status.Ring.Agree, len(hosts))
		}

		// Each host pulled about 115 MiB, and only a quarter of the total came from the upstream.
		got := status.Totals
		if got.SavedBytes < 2*got.UpstreamBytes || got.Served.Bytes() < got.SavedBytes || got.Peers.BytesReceived == 0 {
			t.Errorf("p2pctl status: bytes served = %d, upstream = %d, saved = %d, from peers = %d; "+
				"want served >= saved >= 2*upstream and some bytes from peers",
				got.Served.Bytes(), got.UpstreamBytes, got.SavedBytes, got.Peers.BytesReceived)
		}
	})
}

// status returns the output of p2pctl status on the host.
func (w *world) status(t *testing.T, h *netfarm.Host) adminapi.FarmStatus {
	t.Helper()
	var status adminapi.FarmStatus
	out, err := h.Run(w.ctx, netfarm.Spec{
		Args: []string{w.programs.p2pctl, "--address", "http://127.0.0.1:5080", "status", "--output", "json"},
	})
	if err == nil {
		err = json.Unmarshal([]byte(out), &status)
	}
	if err != nil {
		t.Fatal(err)
	}
	return status
}

// pullOnAll pulls the image with all engines concurrently and checks the resulting image IDs.
func pullOnAll(t *testing.T, w *world, docker []*netfarm.Docker, name string, image *images.Image) {
	t.Helper()
	w.within(t, pullTime, "pull on all hosts", func(ctx context.Context) error {
		onAll(t, docker, func(_ int, d *netfarm.Docker) error { return d.Pull(ctx, name) })
		return nil
	})

	for i, d := range docker {
		if id, err := d.ImageID(w.ctx, name); err != nil || id != image.Config.Digest.String() {
			t.Errorf("image ID on host %d after the pull = %q, %v; want %s", i+1, id, err, image.Config.Digest)
		}
	}
}

func pullOnePlatform(t *testing.T, w *world, docker []*netfarm.Docker) {
	t.Helper()
	var platforms []*images.Image
	for i, architecture := range []string{runtime.GOARCH, "riscv64", "s390x"} {
		platforms = append(platforms, w.image(t, w.hub, "library/multi", "", images.Spec{
			Compression: images.Gzip,
			Layers:      images.RandomLayers(uint64(10+i), 4*mib),
			Platform:    v1.Platform{OS: "linux", Architecture: architecture},
		}))
	}
	index, err := images.Index(platforms...)
	if err != nil {
		t.Fatal(err)
	}
	w.put(t, w.hub, "library/multi", "latest", index)

	native := platforms[0]
	pullOnAll(t, w, docker, "multi", native)

	onlyIndex := *index
	onlyIndex.Children = nil
	checkDownloadedOnce(t, w.hub,
		map[string]*images.Image{"library/multi:latest": &onlyIndex, "library/multi@" + native.Digest.String(): native})
}
