//go:build system

package deb

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Docker's containerd image store tries the mirror first for each blob, and never gives it a login. These futile
// attempts must cost the registry few requests.
func TestAPrivatePullOfDocker29CostsFewRequests(t *testing.T) {
	t.Parallel()
	f := newProxyFarm(t, docker29)
	// The default realm has another port than the stand-in. Docker would get no token, and give up the mirror at once.
	f.join(`upstreams: {docker.io: {auth_realm: "https://auth.docker.io:444/token", auth_service: registry.docker.io}}`)
	h := f.hosts[0]
	h.logIn("docker.io")
	direct := f.countPrivatePull(t, 2)

	t.Run("after a plain setup", func(t *testing.T) {
		h.t = t
		h.run("p2pctl setup docker")
		if got := f.countPrivatePull(t, 8); got > 55 {
			t.Errorf("a pull of eight layers cost %d requests; want at most 55", got)
		}
	})
	t.Run("with the proxy", func(t *testing.T) {
		h.t = t
		h.run(proxyOn)
		if got := f.countPrivatePull(t, 2); got > direct+40 {
			t.Errorf("a pull of two layers cost %d requests, and %d without a node; want at most 40 more", got, direct)
		}
	})
}

// countPrivatePull pulls a new private image on the first host, and returns the number of requests to Docker Hub, its
// token service and its CDN.
func (f *proxyFarm) countPrivatePull(t *testing.T, layers int) int64 {
	t.Helper()
	registry := f.registries["docker.io"]
	image := f.buildImage(t, slices.Repeat([]int64{4096}, layers)...)
	repo := fmt.Sprint("team/app", f.seed)
	check(t, image.AddTo(registry, repo, "1"))
	registry.SetReaders(repo, "alice")

	// The delay makes the pull outlast tag_ttl, as a real one does. It applies to all requests, so Faulted counts them.
	registry.Reset()
	delay := registry.MustFault(hub.Fault{Do: hub.Delay, Wait: 150 * time.Millisecond})
	f.hosts[0].run("docker pull " + repo + ":1")
	check(t, registry.ClearFault(delay))

	stats := registry.Stats()
	systemtest.Notef(t, "%d layers: %d requests, of which %d were for tokens and %d got 401; by user: %+v",
		layers, stats.Faulted, stats.TokenRequests, stats.Challenges, stats.ByUser)
	return stats.Faulted
}

// buildImage returns an image with new layers of the given sizes.
func (f *proxyFarm) buildImage(t *testing.T, sizes ...int64) *images.Image {
	t.Helper()
	f.seed++
	spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(f.seed, sizes...)}
	image, err := images.Build(t.Context(), t.TempDir(), spec)
	check(t, err)
	return image
}
