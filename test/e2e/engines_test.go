//go:build system

package e2e

import (
	"context"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// These directories contain the newer engine versions that scripts/setup-test-tools.sh installs.
var (
	containerd2 = systemtest.Tool("containerd-2")
	docker26    = systemtest.Tool("docker-26")
)

// anyRegistry configures containerd to use the local node as the mirror for every registry.
var anyRegistry = map[string]string{"_default": anyToml}

// containerd2Clients starts containerd 2 on h and returns ctr and CRI clients that authenticate with creds.
func (w *world) containerd2Clients(t *testing.T, h *netfarm.Host, creds netfarm.Credentials) (ctr, cri client) {
	t.Helper()
	h.UsePrograms(containerd2)
	daemon, err := h.StartCRI(w.ctx, anyRegistry)
	if err != nil {
		t.Fatal(err)
	}

	return ctrClient("ctr 2", daemon, creds), client{
		name: "containerd 2 via CRI",
		pull: func(ctx context.Context, image string) (string, error) {
			id, err := daemon.PullByCRI(ctx, creds, image)
			return strings.TrimPrefix(id, "sha256:"), err
		},
	}
}

func ctrClient(name string, daemon *netfarm.Containerd, creds netfarm.Credentials) client {
	return client{name: name, pull: func(ctx context.Context, image string) (_ string, err error) {
		if creds == noAuth {
			err = daemon.Pull(ctx, "default", anyRegistry, image)
		} else {
			err = daemon.PullAs(ctx, "default", anyRegistry, creds, image)
		}
		if err != nil {
			return "", err
		}
		return daemon.Digest(ctx, "default", image)
	}}
}

// docker26Client starts Docker 26 on h, using either the containerd image store or the classic image store.
func (w *world) docker26Client(t *testing.T, h *netfarm.Host, containerdStore bool) client {
	t.Helper()
	h.UsePrograms(docker26)
	d, err := h.StartDockerd(w.ctx, map[string]any{
		"registry-mirrors": dockerMirror["registry-mirrors"],
		"features":         map[string]bool{"containerd-snapshotter": containerdStore},
	})
	if err != nil {
		t.Fatal(err)
	}

	if containerdStore {
		return client{
			name: "Docker 26 with the containerd image store",
			pull: func(ctx context.Context, image string) (string, error) {
				id, err := dockerPull(ctx, d, image)
				return "sha256:" + id, err // this store uses the manifest digest as the image ID
			},
		}
	}
	return client{name: "Docker 26", pull: func(ctx context.Context, image string) (string, error) {
		return dockerPull(ctx, d, image)
	}}
}

// pullConcurrently pulls name with all clients concurrently and checks that each client gets the given image.
func (w *world) pullConcurrently(t *testing.T, clients []client, name string, image *images.Image) {
	t.Helper()
	onAll(t, clients, func(_ int, c client) error {
		w.checkPull(t, c, name, image)
		return nil
	})
}

// When containerd 2 and Docker 26 pull an image concurrently, the farm downloads it from the upstream only once (P1).
func TestNewerEnginesShareOneUpstreamDownload(t *testing.T) {
	t.Parallel()
	w := newWorld(t, containerd2+"/containerd", docker26+"/dockerd")
	hosts := w.hosts(t, "h", 4)
	ctr, _ := w.containerd2Clients(t, hosts[0], noAuth)
	_, cri := w.containerd2Clients(t, hosts[1], noAuth)
	clients := []client{ctr, cri, w.docker26Client(t, hosts[2], false), w.docker26Client(t, hosts[3], true)}
	nodes := w.nodes(t, hosts, "")

	pullOnce := func(t *testing.T, repo string, image *images.Image) {
		t.Helper()
		w.hub.Reset()
		w.pullConcurrently(t, clients, "docker.io/"+repo+":1", image)
		checkDownloadedOnce(t, w.hub, map[string]*images.Image{repo + ":1": image})
	}

	for _, c := range []struct {
		name string
		repo string
		spec images.Spec
	}{
		{
			name: "Docker schema 2 image",
			repo: "team/schema2",
			spec: images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(81, 5*mib, 2048)},
		},
		{
			name: "zstd layers",
			repo: "team/zstd",
			spec: images.Spec{Compression: images.Zstd, Layers: images.RandomLayers(82, 3*mib, 4096)},
		},
	} {
		t.Run(c.name, func(t *testing.T) { pullOnce(t, c.repo, w.image(t, w.hub, c.repo, "1", c.spec)) })
	}

	t.Run("truncated layer download", func(t *testing.T) {
		image := w.image(t, w.hub, "team/cut", "1",
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(83, 3*mib)})
		w.hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    image.Layers[0].Digest.String(),
			Do:     hub.CutAt,
			At:     mib + 1,
			Count:  1,
		})

		pullOnce(t, "team/cut", image)
		checkFaultApplied(t, w.hub, "truncated layer")
	})

	t.Run("multi-platform image", func(t *testing.T) { w.pullIndex(t, clients) })

	t.Run("fallback when nodes are down", func(t *testing.T) {
		for _, n := range nodes {
			n.Kill()
		}
		image := w.image(t, w.hub, "team/direct", "1",
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(84, 4096)})
		w.pullConcurrently(t, clients, "docker.io/team/direct:1", image)
	})
}

// pullIndex pulls a multi-platform image. It checks that the native platform's layer is downloaded from the upstream
// once and that the other platform's layer is not downloaded.
func (w *world) pullIndex(t *testing.T, clients []client) {
	t.Helper()
	var platforms []*images.Image
	for i, architecture := range []string{runtime.GOARCH, "s390x"} {
		platforms = append(platforms, w.image(t, w.hub, "team/multi", "", images.Spec{
			Compression: images.Gzip,
			Layers:      images.RandomLayers(uint64(85+i), mib),
			Platform:    v1.Platform{OS: "linux", Architecture: architecture},
		}))
	}
	index, err := images.Index(platforms...)
	if err != nil {
		t.Fatal(err)
	}
	w.put(t, w.hub, "team/multi", "1", index)

	want := *platforms[0]
	want.Digest = index.Digest // engines report either the index digest or the platform's config digest
	w.pullConcurrently(t, clients, "docker.io/team/multi:1", &want)
	checkDownloadCount(t, w.hub, platforms[0], 1)
	if got := w.hub.Stats().Blobs[platforms[1].Layers[0].Digest.String()].Bytes; got != 0 {
		t.Errorf("upstream sent %d layer bytes for a platform that was not requested; want 0", got)
	}
}

// unmirroredWarning returns the status warning about registries that are not mirrored, or "" if there is none.
func (w *world) unmirroredWarning(t *testing.T, h *netfarm.Host) string {
	t.Helper()
	admin, err := h.Admin()
	if err != nil {
		t.Fatal(err)
	}
	status, err := admin.Status(w.ctx, 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}

	warnings := status.Warnings
	isUnmirrored := func(w adminapi.Warning) bool { return w.Kind == adminapi.WarnUnmirrored }
	if i := slices.IndexFunc(warnings, isUnmirrored); i >= 0 {
		return warnings[i].Text
	}
	return ""
}

// When containerd uses the node as the mirror for every registry, each pull must either go through the farm or cause a
// status warning that the registry is not mirrored.
func TestContainerdPullUsesFarmOrCausesWarning(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "containerd", "ctr", containerd2+"/containerd")
	cloud := w.upstream(t, "cloud", hub.Config{
		Basic:   true,
		Users:   map[string]string{alice.User: alice.Password},
		Private: map[string][]string{"team/app": {alice.User}},
	}, netfarm.OneName("cloud.example"))
	public := w.upstream(t, "public", hub.Config{}, netfarm.OneName("public.example.com"))

	hosts := w.hosts(t, "h", 3)
	old, err := hosts[0].StartContainerd(w.ctx)
	if err != nil {
		t.Fatal(err)
	}
	ctr, _ := w.containerd2Clients(t, hosts[1], alice)
	_, cri := w.containerd2Clients(t, hosts[2], alice)
	clients := []client{ctrClient("ctr 1.6", old, alice), ctr, cri}
	public.SetPassword(alice.User, alice.Password)

	pull := func(t *testing.T, registry *hub.Hub, name string, seed uint64, wantCopies int64) {
		t.Helper()
		_, tag, _ := strings.Cut(name, ":")
		image := w.image(t, registry, "team/app", tag,
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, 2*mib)})
		w.pullConcurrently(t, clients, name, image)
		checkDownloadCount(t, registry, image, wantCopies)
	}

	w.nodes(t, hosts, "upstreams: {cloud.example: {}}\n")
	t.Run("Basic authentication", func(t *testing.T) { pull(t, cloud, "cloud.example/team/app:1", 91, 1) })
	t.Run("unconfigured upstream", func(t *testing.T) {
		pull(t, public, "public.example.com/team/app:1", 92, 3)
		if got := w.unmirroredWarning(t, hosts[0]); !strings.HasSuffix(got, ": public.example.com") {
			t.Errorf("unmirrored registry warning = %q; want it to list public.example.com", got)
		}
	})
}
