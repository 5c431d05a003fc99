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

// Pulling a private image through a node must add only a few upstream requests. Some are unavoidable, because Docker
// with the containerd image store first requests each blob from the mirror without credentials, which always fails.
func TestPrivateImagePullAddsFewUpstreamRequests(t *testing.T) {
	t.Parallel()
	f := newProxyFarm(t, docker29)
	f.join(mockHubConfig)
	h := f.hosts[0]
	h.logIn("docker.io")
	direct := f.countPrivatePull(t, 2)

	t.Run("mirror", func(t *testing.T) {
		h.t = t
		h.run("p2pctl setup docker")
		if got := f.countPrivatePull(t, 8); got > 55 {
			t.Errorf("pulling 8 layers made %d upstream requests; want at most 55", got)
		}
	})

	t.Run("proxy", func(t *testing.T) {
		h.t = t
		h.run(proxyOn)
		if got := f.countPrivatePull(t, 2); got > direct+40 {
			t.Errorf("pulling 2 layers made %d requests with a node and %d without; want at most 40 extra", got, direct)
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

	// The delay makes the pull take longer than tag_ttl, as a real pull would. Every request is delayed, so
	// stats.Faulted is the total number of requests.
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
