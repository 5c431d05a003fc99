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

// During an upstream outage, Docker 29 and containerd can pull images that another host has cached. A pull fails only
// if the farm knows that the tag now resolves to a different digest (P15).
func TestOutageEnginesPullCachedImages(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorld(t, docker29+"/dockerd", containerd2+"/containerd")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts, "")
	ctr, _ := w.containerd2Clients(t, hosts[1], noAuth)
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
		time.Sleep(2 * time.Second) // wait for tag_ttl to expire
		what := fmt.Sprintf(" pull during upstream fault %+v", outage)
		w.within(t, pullTime, "Docker 29"+what, func(ctx context.Context) error {
			return wantImageID(cached.Digest.Hex())(dockerPull(ctx, docker, name))
		})
		w.within(t, pullTime, "containerd"+what, func(ctx context.Context) error {
			return wantImageID(cached.Digest.Hex())(ctr.pull(ctx, name))
		})

		if outage.Method == http.MethodGet { // HEAD still works, so the farm learns that the tag has moved
			push(4610 + i)
			time.Sleep(2 * time.Second)
			if _, err := dockerPull(w.ctx, docker, name); err == nil || !strings.Contains(err.Error(), "rate limit") {
				t.Errorf("pull of updated tag = %v; want a rate limit error instead of the stale image", err)
			}
		}

		if err := w.hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
	}
}
