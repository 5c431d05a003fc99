//go:build system

package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Nodes of this release and the previous one pull new versions through each other after their anonymous tokens have
// aged. They download each layer only once, whichever release the server runs (P1, P8).
func TestMixedFarmPullsWithOldTokens(t *testing.T) {
	systemtest.OnlyLong(t, "buf breaking checks the peer messages")
	t.Parallel()
	old, current := buildPreviousRelease(t), build(t).p2pd

	for name, programs := range map[string][]string{
		"old server": {old, current, old},
		"new server": {current, old, current},
	} {
		t.Run(name, func(t *testing.T) {
			f := newMixedFarm(t, programs)
			for release, first := range f.all {
				spec := images.Spec{Layers: images.RandomLayers(uint64(4800+release), mib, mib, mib, 4096, 4096, 4096)}
				image := f.image(t, f.hub, "team/web", "stable", spec)
				time.Sleep(6 * time.Second) // the nodes' tokens must be old, and tag_ttl must expire

				f.hub.Reset()
				f.must(f.pullRelease(first, image))
				onAll(t, f.all, func(_ int, h *managedHost) error { return f.pullRelease(h, image) })
				checkDownloadCount(t, f.hub, image, 1)
			}
		})
	}
}

// newMixedFarm starts one node with each p2pd binary. The first node is the only server.
func newMixedFarm(t *testing.T, programs []string) *managedFarm {
	f := &managedFarm{world: newWorld(t), t: t}
	hosts := f.hosts(t, "h", len(programs))
	for i, h := range hosts {
		const config = "upstreams: {docker.io: {tag_ttl: 1s}}\n"
		host := &managedHost{Host: h, spec: netfarm.NodeSpec{Program: programs[i], Seeds: hosts, Config: config}}
		if i > 0 {
			host.spec.Token = f.token(false)
		}
		f.all = append(f.all, host)
		f.startHosts(host)
	}

	f.awaitHealthy()
	return f
}

// pullRelease pulls team/web:stable through h's node with crane, which has no fallback, and checks its digest.
func (f *managedFarm) pullRelease(h *managedHost, want *images.Image) error {
	const script = `"$1" pull --format=oci "$2" "$3" && "$1" digest "$2"`
	args := []string{"sh", "-c", script, "sh", f.programs.crane, "127.0.0.1:5000/team/web:stable", f.t.TempDir()}
	digest, err := h.Run(f.ctx, netfarm.Spec{Args: args})
	if err := verifyImage(want, digest, err); err != nil {
		return fmt.Errorf("pull on %s: %w", h.Name(), err)
	}
	return nil
}
