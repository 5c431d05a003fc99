//go:build system

package e2e

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Only a third host has pulled the images before. Only a tag that is known to have moved fails (P15).
func TestDocker29AndContainerdPullCachedImagesInOutages(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker29+"/dockerd", containerd2+"/containerd")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts, "")
	ctr, _ := w.containerd2Clients(t, hosts[1], nobody)
	hosts[2].UsePrograms(docker29)
	docker := w.dockerds(t, hosts[2:])[0]

	for i, outage := range []hub.Fault{
		{Do: hub.Status, Status: http.StatusUnauthorized},
		{Do: hub.LoginPage},
		{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.Status, Status: http.StatusTooManyRequests},
	} {
		repo := fmt.Sprint("team/app", i)
		name := "docker.io/" + repo + ":1"
		push := func(seed int) *images.Image {
			spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(seed), 4096)}
			return w.image(t, w.hub, repo, "1", spec)
		}
		cached := push(4600 + i)
		crane := []string{w.programs.crane, "pull", "--format=oci", "127.0.0.1:5000/" + name, t.TempDir()}
		if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: crane}); err != nil {
			t.Fatal(err)
		}

		fault := w.hub.MustFault(outage)
		time.Sleep(2 * time.Second) // tag_ttl ends
		what := fmt.Sprintf(" pulls during %+v", outage)
		w.within(t, pullTime, "Docker 29"+what, func(ctx context.Context) error {
			return wants(cached.Digest.Hex())(dockerPull(ctx, docker, name))
		})
		w.within(t, pullTime, "containerd"+what, func(ctx context.Context) error {
			return wants(cached.Digest.Hex())(ctr.pull(ctx, name))
		})
		if outage.Method == http.MethodGet { // HEAD still works, so the farm learns that the tag has moved
			push(4610 + i)
			time.Sleep(2 * time.Second)
			if _, err := dockerPull(w.ctx, docker, name); err == nil || !strings.Contains(err.Error(), "rate limit") {
				t.Errorf("pull of a moved tag = %v; want the rate limit, and not the old image", err)
			}
		}
		if err := w.hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
	}
}
