package rollout

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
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
			if err := c.remove(b.Context(), image, nil, time.Time{}); err != nil {
				b.Fatal(err)
			}
		}
	})
}

// Links and tags can arrive while a node prepares to apply a removal that it has missed. They must survive (P15).
func TestCacheRemoveKeepsNewerEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := openCache(t, t.TempDir())
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}
		image := oci.Image{Repository: repo, Digest: oci.FromBytes(oci.SHA256, []byte("manifest"))}
		layer := oci.FromBytes(oci.SHA256, []byte("layer"))
		arrive := func(tag string, d oci.Digest) {
			c.deps.Images.ExpireTag(oci.Image{Repository: repo, Tag: tag, Digest: image.Digest}, time.Now())
			link := fmt.Appendf(nil, `{"digest":%q,"at":%q}`, d, time.Now().Format(time.RFC3339))
			if err := c.deps.Store.PutRecord("blob", image.At(d).String(), link, time.Time{}); err != nil {
				t.Fatal(err)
			}
		}

		arrive("old", image.Digest)
		removedAt := time.Now().Add(time.Second)
		time.Sleep(time.Minute)
		arrive("new", layer)
		if err := c.remove(t.Context(), image, []oci.Digest{image.Digest, layer}, removedAt); err != nil {
			t.Fatal(err)
		}

		for d, want := range map[oci.Digest]bool{image.Digest: false, layer: true} {
			if got := !c.deps.Images.LinkedAt(repo, d).IsZero(); got != want {
				t.Errorf("%s has a link = %t; want %t", d, got, want)
			}
		}
		for tag, want := range map[string]oci.Digest{"old": {}, "new": image.Digest} {
			if got, _ := c.deps.Images.LastKnown(repo, tag, false); got != want {
				t.Errorf("LastKnown(%s) = %q; want %q", tag, got, want)
			}
		}
	})
}

// noSwarms stands in for the transfers of a node that has none.
type noSwarms struct{ mirror.Swarms }

func (noSwarms) Deleted(oci.Digest) {}

func openCache(tb testing.TB, dir string) *cache {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(dir), log)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = store.Close() })

	upstreams, err := mirror.OpenUpstreams(mirror.Default(), store, log)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(upstreams.Close)

	deps := mirror.Deps{Store: store, Upstreams: upstreams, Swarms: noSwarms{}, Metrics: prometheus.NewRegistry()}
	m := mirror.New(mirror.Default(), deps, log)
	tb.Cleanup(m.Stop)

	return &cache{
		env:    &env{deps: Deps{Store: store, Images: m.Images()}, log: log},
		warmer: &Warmer{},
		walks:  make(chan struct{}, 1),
	}
}
