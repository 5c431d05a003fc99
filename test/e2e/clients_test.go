//go:build system

package e2e

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// pullTime is the timeout for one pull. It allows for a failing mirror, which dockerd tries twice, for up to 10 seconds
// each time, before it falls back to the upstream.
const pullTime = 3 * time.Minute

// These hosts.toml files configure containerd to use the local node as a mirror.
const (
	hubToml = `server = "https://registry-1.docker.io"
[host."http://127.0.0.1:5000"]
  capabilities = ["pull", "resolve"]
`
	quayToml = `server = "https://quay.io"
[host."http://127.0.0.1:5000"]
  capabilities = ["pull", "resolve"]
`
	anyToml = `[host."http://127.0.0.1:5000"]
  capabilities = ["pull", "resolve"]
`
)

// mirrors is a registries.conf for podman, buildah and skopeo.
const mirrors = `[[registry]]
prefix = "docker.io"
location = "docker.io"
[[registry.mirror]]
location = "127.0.0.1:5000"
insecure = true

[[registry]]
prefix = "quay.io"
location = "quay.io"
[[registry.mirror]]
location = "127.0.0.1:5000/quay.io"
insecure = true
`

// A client pulls Docker Hub and quay.io images through the node on its host.
type client struct {
	name string
	// pull pulls an image by its upstream name and returns the image ID or manifest digest that the client reports.
	pull func(ctx context.Context, image string) (string, error)
	// zstd indicates that the client supports zstd-compressed layers.
	zstd bool
}

// Each blob must be downloaded from its upstream only once when containerd, podman, buildah, skopeo and crane pull the
// same images, even though these clients pass the registry name to a mirror in different ways.
func TestClientsShareOneUpstreamDownload(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "containerd", "ctr", "podman", "skopeo", "buildah", "dockerd", "docker")
	quay := w.upstream(t, "quay", hub.Config{AuthOff: true, NoRedirect: true}, netfarm.OneName("quay.io"))
	hosts := w.hosts(t, "h", 2)
	w.nodes(t, hosts, "upstreams: {quay.io: {}}\n")
	clients := append(w.containerd(t, hosts[0]), w.containersTools(t, hosts[1])...)
	clients = append(clients, w.crane(hosts[1]))

	appSpec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(21, 5*mib, 2*mib, 2048)}
	app := w.image(t, w.hub, "library/app", "1", appSpec)
	tool := w.image(t, quay, "team/tool", "v2",
		images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(22, 3*mib, mib)})
	packed := w.image(t, w.hub, "team/packed", "1",
		images.Spec{Compression: images.Zstd, Layers: images.RandomLayers(23, 3*mib, 4096)})

	for _, c := range clients {
		t.Run(c.name, func(t *testing.T) {
			w.checkPull(t, c, "docker.io/library/app:1", app)
			w.checkPull(t, c, "quay.io/team/tool:v2", tool)
			if c.zstd {
				w.checkPull(t, c, "docker.io/team/packed:1", packed)
			}
		})
	}
	checkDownloadedOnce(t, w.hub, map[string]*images.Image{"library/app:1": app, "team/packed:1": packed})
	checkDownloadedOnce(t, quay, map[string]*images.Image{"team/tool:v2": tool})

	w.checkBlock(t, hosts, clients[0])
}

// checkPull pulls name with c and checks that the result is the given image.
func (w *world) checkPull(t *testing.T, c client, name string, image *images.Image) {
	t.Helper()
	w.within(t, pullTime, c.name+": pull "+name, func(ctx context.Context) error {
		got, err := c.pull(ctx, name)
		if err == nil && got != image.Config.Digest.Hex() && got != image.Digest.String() {
			t.Errorf("client %s pulled %s and reported ID %s; want config digest %s or manifest digest %s",
				c.name, name, got, image.Config.Digest, image.Digest)
		}
		return err
	})
}

// containerd returns one client for each way to configure a mirror in containerd.
func (w *world) containerd(t *testing.T, h *netfarm.Host) []client {
	t.Helper()
	daemon, err := h.StartContainerd(w.ctx)
	if err != nil {
		t.Fatal(err)
	}

	var clients []client
	for _, way := range []struct {
		name      string
		namespace string
		hosts     map[string]string
	}{
		{"containerd per-registry", "containerd-by-ns", map[string]string{"docker.io": hubToml, "quay.io": quayToml}},
		{"containerd default mirror", "containerd-by-default", map[string]string{"_default": anyToml}},
	} {
		clients = append(clients,
			client{name: way.name, zstd: true, pull: func(ctx context.Context, image string) (string, error) {
				if err := daemon.Pull(ctx, way.namespace, way.hosts, image); err != nil {
					return "", err
				}
				return daemon.Digest(ctx, way.namespace, image)
			}})
	}
	return clients
}

// containersTools returns the clients that read registries.conf.
func (w *world) containersTools(t *testing.T, h *netfarm.Host) []client {
	t.Helper()
	podman, err := h.NewPodman(mirrors)
	if err != nil {
		t.Fatal(err)
	}

	return []client{
		{name: "podman", zstd: true, pull: func(ctx context.Context, image string) (string, error) {
			if err := podman.Pull(ctx, image); err != nil {
				return "", err
			}
			return podman.ImageID(ctx, image)
		}},
		{name: "buildah", zstd: true, pull: func(ctx context.Context, image string) (string, error) {
			out, err := podman.Buildah(ctx, "pull", "--quiet", image)
			return out, err
		}},
		w.skopeo(t, h, mirrors),
	}
}

// skopeo returns a skopeo client that uses registries as its registries.conf.
func (w *world) skopeo(t *testing.T, h *netfarm.Host, registries string) client {
	t.Helper()
	file := filepath.Join(h.Dir(), "skopeo.conf")
	if err := os.WriteFile(file, []byte(registries), 0o600); err != nil {
		t.Fatal(err)
	}

	return client{name: "skopeo", zstd: true, pull: func(ctx context.Context, image string) (string, error) {
		to, err := os.MkdirTemp(h.Dir(), "skopeo")
		if err != nil {
			return "", err
		}
		_, err = h.Run(ctx, netfarm.Spec{Args: []string{
			"skopeo", "--registries-conf", file, "copy", "docker://" + image, "dir:" + to,
		}})
		if err != nil {
			return "", err
		}

		out, err := h.Run(ctx,
			netfarm.Spec{Args: []string{"skopeo", "manifest-digest", filepath.Join(to, "manifest.json")}})
		return strings.TrimSpace(out), err
	}}
}

// crane returns a crane client. crane does not support mirrors, so it prefixes image names with the node's address.
func (w *world) crane(h *netfarm.Host) client {
	return client{name: "crane", zstd: true, pull: func(ctx context.Context, image string) (string, error) {
		image = "127.0.0.1:5000/" + strings.TrimPrefix(image, "docker.io/")
		_, err := h.Run(ctx, netfarm.Spec{
			Args: []string{w.programs.crane, "pull", image, filepath.Join(h.Dir(), "crane.tar")},
		})
		if err != nil {
			return "", err
		}

		out, err := h.Run(ctx, netfarm.Spec{Args: []string{w.programs.crane, "digest", image}})
		return strings.TrimSpace(out), err
	}}
}

// Clients can list tags and fetch a specific platform of an index. The node must not download other platforms' layers.
func TestCraneListsTagsAndFetchesOnePlatform(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	h := w.hosts(t, "h", 1)[0]
	w.nodes(t, []*netfarm.Host{h}, "")
	crane := func(args ...string) string {
		t.Helper()
		out, err := h.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.crane}, args...)})
		if err != nil {
			t.Fatal(err)
		}
		return strings.TrimSpace(out)
	}

	var platforms []*images.Image
	for i, architecture := range []string{"amd64", "arm64"} {
		platforms = append(platforms, w.image(t, w.hub, "library/multi", "", images.Spec{
			Compression: images.Gzip,
			Layers:      images.RandomLayers(uint64(30+i), 4096),
			Platform:    v1.Platform{OS: "linux", Architecture: architecture},
		}))
	}
	index, err := images.Index(platforms...)
	if err != nil {
		t.Fatal(err)
	}
	for _, tag := range []string{"1", "2", "latest"} {
		w.put(t, w.hub, "library/multi", tag, index)
	}

	if got := strings.Fields(crane("ls", "127.0.0.1:5000/library/multi")); strings.Join(got, " ") != "1 2 latest" {
		t.Errorf("crane ls = %v; want 1 2 latest", got)
	}

	got := crane("digest", "--platform", "linux/arm64", "127.0.0.1:5000/multi")
	if got != platforms[1].Digest.String() {
		t.Errorf("crane digest of linux/arm64 = %s; want %s", got, platforms[1].Digest)
	}

	layer := platforms[1].Layers[0]
	out := filepath.Join(h.Dir(), "layer")
	_, err = h.Run(w.ctx, netfarm.Spec{Args: []string{
		"sh", "-c", `"$1" blob "$2" > "$3"`, "sh", w.programs.crane,
		"127.0.0.1:5000/library/multi@" + layer.Digest.String(), out,
	}})
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(out); err != nil || info.Size() != layer.Size {
		t.Errorf("Stat(crane blob output) = %v, %v; want a file of %d bytes", info, err, layer.Size)
	}

	for _, image := range platforms[:1] {
		if got := w.hub.Stats().Blobs[image.Layers[0].Digest.String()].Bytes; got != 0 {
			t.Errorf("upstream sent %d layer bytes for a platform that was not requested; want 0", got)
		}
	}
}
