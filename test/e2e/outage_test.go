//go:build system

package e2e

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Only a third host has pulled the images before. One tag has moved since (P15).
func TestDocker29AndContainerdPullCachedImagesInOutages(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker29+"/dockerd", containerd2+"/containerd")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts, "")
	ctr, _ := w.containerd2Clients(t, hosts[1], nobody)
	hosts[2].UsePrograms(docker29)
	docker := w.dockerds(t, hosts[2:])[0]

	for i, c := range []struct {
		outage hub.Fault
		moves  bool
	}{
		{outage: hub.Fault{Do: hub.Status, Status: http.StatusUnauthorized}},
		{outage: hub.Fault{Do: hub.LoginPage}},
		{outage: hub.Fault{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.Status, Status: 429}, moves: true},
	} {
		repo := fmt.Sprint("team/app", i)
		name := "docker.io/" + repo + ":1"
		push := func(seed int) *images.Image {
			spec := images.Spec{Packing: images.Gzip, Layers: images.RandomLayers(uint64(seed), 4096)}
			return w.image(t, w.hub, repo, "1", spec)
		}
		cached := push(4600 + i)
		crane := []string{w.programs.crane, "pull", "--format=oci", "127.0.0.1:5000/" + name, t.TempDir()}
		if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: crane}); err != nil {
			t.Fatal(err)
		}

		fault := w.hub.MustFault(c.outage)
		if c.moves {
			push(4610 + i)
		}
		time.Sleep(2 * time.Second) // tag_ttl ends
		what := fmt.Sprintf(" pulls during %+v", c.outage)
		w.within(t, pullTime, "Docker 29"+what, func(ctx context.Context) error {
			return wants(cached.Digest.Hex())(dockerPull(ctx, docker, name))
		})
		w.within(t, pullTime, "containerd"+what, func(ctx context.Context) error {
			return wants(cached.Digest.Hex())(ctr.pull(ctx, name))
		})
		if err := w.hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
	}
}
