//go:build system

package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const referrersToml = `[host."http://127.0.0.1:5000"]
  capabilities = ["pull", "resolve", "referrers"]
`

// attestedImage adds an image with a signed attestation to the registry and tags it "1".
func (w *world) attestedImage(
	t *testing.T, registry *hub.Hub, repo string, seed uint64,
) (index, signature *images.Image) {
	t.Helper()
	dir := filepath.Join(w.farm.Dir(), "images")
	platform := w.image(t, registry, repo, "",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, 4096)})

	attestation, err := images.Attestation(dir, platform)
	if err != nil {
		t.Fatal(err)
	}
	if signature, err = images.Signature(dir, attestation); err != nil {
		t.Fatal(err)
	}
	if index, err = images.Index(platform, attestation); err != nil {
		t.Fatal(err)
	}

	w.put(t, registry, repo, "1", index)
	w.put(t, registry, repo, "", signature)
	return index, signature
}

// Docker 29 must be able to pull warmed, cached and imported images with attestations while the upstream is down.
func TestOutageDocker29PullsImagesWithAttestations(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker29+"/dockerd")
	registries := map[string]*hub.Hub{
		"docker.io": w.hub,
		"ghcr.io":   w.upstream(t, "ghcr", hub.Config{NoReferrersAPI: true}, netfarm.OneName("ghcr.io")),
	}
	hosts := w.hosts(t, "h", 2)
	w.nodes(t, hosts, "")

	docker := make([]*netfarm.Docker, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		for name := range registries {
			dir := filepath.Join(h.Dir(), "docker/certs.d", name)
			if err := os.MkdirAll(dir, 0o755); err != nil {
				return err
			}
			if err := os.WriteFile(filepath.Join(dir, "hosts.toml"), []byte(referrersToml), 0o644); err != nil {
				return err
			}
		}

		h.UsePrograms(docker29)
		docker[i], err = h.StartDockerdWithBridge(w.ctx)
		return err
	})

	run := func(args ...string) {
		t.Helper()
		if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: args}); err != nil {
			t.Fatal(err)
		}
	}
	p2pctl := func(args ...string) {
		t.Helper()
		run(append([]string{w.programs.p2pctl, "--socket", hosts[0].AdminSocket()}, args...)...)
	}

	want := map[string]*images.Image{}
	for name, registry := range registries {
		add := func(repo string) (image string, signature *images.Image) {
			image = name + "/" + repo + ":1"
			want[image], signature = w.attestedImage(t, registry, repo, 4400+uint64(len(want)))
			return image, signature
		}

		warmed, _ := add("team/warmed")
		p2pctl("warm", warmed, "--pin")

		cached, signature := add("team/cached")
		if err := docker[0].Pull(w.ctx, cached); err != nil {
			t.Fatal(err)
		}
		if _, pulled := registry.Stats().Blobs[signature.Layers[0].Digest.String()]; !pulled && registry == w.hub {
			t.Errorf("Docker pulled %s without requesting its signature; want the signature to be downloaded", cached)
		}

		unlisted, _ := add("team/unlisted") // crane does not request referrers
		run(w.programs.crane, "pull", "--format=oci", "127.0.0.1:5000/"+unlisted, filepath.Join(hosts[0].Dir(), name))

		exported, _ := add("team/exported")
		archive := filepath.Join(hosts[0].Dir(), name+".tar")
		imported := name + "/team/imported"
		p2pctl("image", "export", exported, "--file", archive)
		p2pctl("image", "import", archive, "--name", imported)
		want[imported+":1"] = want[exported]
		delete(want, exported)

		registry.MustFault(hub.Fault{Do: hub.Down})
	}

	for name, index := range want {
		w.within(t, pullTime, "Docker 29 pull of "+name, func(ctx context.Context) error {
			return wantImageID(index.Digest.Hex())(dockerPull(ctx, docker[1], name))
		})
	}
}

// Docker 29 requests the referrers of an image's attestation, which the farm cannot list without a quorum. The pull
// must succeed regardless.
func TestOutageDocker29PullsHostedWithoutQuorum(t *testing.T) {
	systemtest.OnlyLong(t, "TestNoQuorumListsReferrersOnlyForDocker covers the node's responses")
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker29+"/dockerd")
	hosts := w.hosts(t, "h", 3)
	nodes := w.nodes(t, hosts, "")
	awaitCatalog(t, nodes...)

	survivor := hosts[2]
	survivor.UsePrograms(docker29)
	docker, err := survivor.StartDockerdWithBridge(w.ctx)
	if err != nil {
		t.Fatal(err)
	}
	crane := func(args ...string) (string, error) {
		return survivor.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.crane}, args...)})
	}

	const repo = nodePrefix + "/team/app"
	push := func(tag string, seed uint64) *images.Image {
		index, _ := w.attestedImage(t, w.hub, "team/"+tag, seed)
		if _, err := crane("copy", "127.0.0.1:5000/team/"+tag+":1", repo+":"+tag); err != nil {
			t.Fatal(err)
		}
		return index
	}
	first, second := push("first", 4420), push("second", 4421)
	names := map[string]*images.Image{repo + ":first": first, repo + "@" + second.Digest.String(): second}

	// The survivor resolves the tag from its own replica, which a new server receives a few seconds after it joins.
	admin, err := hosts[0].Admin()
	must(t, err)
	must(t, process.Poll(w.ctx, func(ctx context.Context) error {
		s, err := admin.CatalogStatus(ctx, 0)
		isBehind := func(v adminapi.Voter) bool { return v.LagEntries != 0 }
		if err == nil && (len(s.Voters) < len(hosts) || slices.ContainsFunc(s.Voters, isBehind)) {
			err = fmt.Errorf("voters = %+v; want %d without lag", s.Voters, len(hosts))
		}
		return err
	}))

	nodes[0].Kill()
	nodes[1].Kill()
	for name, index := range names {
		w.within(t, pullTime, "Docker 29 pull of "+name, func(ctx context.Context) error {
			return wantImageID(index.Digest.Hex())(dockerPull(ctx, docker, name))
		})
	}

	if _, err := crane("ls", repo); err == nil || !strings.Contains(err.Error(), "no quorum") {
		t.Errorf("crane ls = %v; want an error that reports the lost quorum", err)
	}
}
