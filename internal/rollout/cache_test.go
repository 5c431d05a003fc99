package rollout

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// BenchmarkCache measures "image ls" and "image rm" on a server that stores close to the maximum number of tags.
func BenchmarkCache(b *testing.B) {
	const tags = 49_500
	dir := b.TempDir()
	c := openCache(b, dir)
	image := oci.Image{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}}
	for i := range tags {
		image.Tag = fmt.Sprint("v", i)
		image.Digest = oci.FromBytes(oci.SHA256, []byte(image.Tag))
		c.deps.Images.ExpireTag(image, time.Now())
	}

	if err := c.deps.Store.Close(); err != nil {
		b.Fatal(err)
	}
	c = openCache(b, dir)

	b.Run("list/tags=49500", func(b *testing.B) {
		for b.Loop() {
			if images, err := c.list(b.Context(), oci.Image{}); len(images) != tags || err != nil {
				b.Fatalf("list = %d images, %v; want %d", len(images), err, tags)
			}
		}
	})

	b.Run("remove/tags=49500", func(b *testing.B) {
		for b.Loop() {
			if err := c.remove(b.Context(), image, nil); err != nil {
				b.Fatal(err)
			}
		}
	})
}

func openCache(b *testing.B, dir string) *cache {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(dir), log)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = store.Close() })

	upstreams, err := mirror.OpenUpstreams(mirror.Default(), store, log)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(upstreams.Close)

	deps := mirror.Deps{Store: store, Upstreams: upstreams, Metrics: prometheus.NewRegistry()}
	m := mirror.New(mirror.Default(), deps, log)
	b.Cleanup(m.Stop)

	return &cache{
		env:    &env{deps: Deps{Store: store, Images: m.Images()}, log: log},
		warmer: &Warmer{},
		walks:  make(chan struct{}, 1),
	}
}
