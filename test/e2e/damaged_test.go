//go:build system

package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Docker gets the pinned version although a cached layer is damaged. If it received the damaged layer, Docker 26 would
// fall back to the registry and run a different version, and Docker 29 would fail (P2, P7).
func TestDamagedLayerDoesNotDefeatPin(t *testing.T) {
	systemtest.OnlyLong(t, "the farm tests cover damaged layers")
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker26+"/dockerd", docker29+"/dockerd")
	hosts := w.hosts(t, "h", 2)
	w.nodes(t, hosts, "")
	hosts[0].UsePrograms(docker26)
	hosts[1].UsePrograms(docker29)
	engines := w.dockerds(t, hosts)

	for i, c := range []struct {
		repo   string
		damage func(*os.File) error
	}{
		{"team/overwritten", func(f *os.File) error {
			_, err := f.WriteAt([]byte("damage"), 3*mib/2)
			return err
		}},
		{"team/truncated", func(f *os.File) error { return f.Truncate(3 * mib / 2) }},
	} {
		push := func(seed int) *images.Image {
			spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(seed), 3*mib)}
			return w.image(t, w.hub, c.repo, "stable", spec)
		}

		name := "docker.io/" + c.repo + ":stable"
		pinned := push(4700 + i)
		pin := []string{w.programs.p2pctl, "--socket", hosts[0].AdminSocket(), "warm", name, "--pin", "--wait", "100%"}
		if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: pin}); err != nil {
			t.Fatal(err)
		}
		push(4710 + i)

		onAll(t, hosts, func(_ int, h *netfarm.Host) error { return damageBlob(h, pinned.Layers[0], c.damage) })
		onAll(t, engines, func(i int, d *netfarm.Docker) error {
			id, err := dockerPull(w.ctx, d, name)
			if err := verifyImage(pinned, id, err); err != nil {
				t.Errorf("pull of %s on %s: %v", name, hosts[i].Name(), err)
			}
			return nil
		})
	}
}

// damageBlob calls damage with the file in which the host's node stores blob.
func damageBlob(h *netfarm.Host, blob images.Blob, damage func(*os.File) error) error {
	hex := blob.Digest.Hex()
	f, err := os.OpenFile(filepath.Join(h.Dir(), "p2pd", "blobs", "sha256", hex[:2], hex), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	return damage(f)
}
