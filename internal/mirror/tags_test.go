package mirror

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

func TestWhatARevokedNodeHasSaidIsDeleted(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	revoked := false
	trusted := func(id string) bool { return id != "liar" || !revoked }
	ttl := func(oci.Repository) time.Duration { return time.Hour }
	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
	key, d := newTagKey(repo, "latest", nil), oci.FromBytes(oci.SHA256, nil)
	if err := store.Put(t.Context(), d, nil, blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
	var tags *tagCache
	var seen *visibilities
	var linked *links
	restart := func() {
		tags, seen, linked = newTagCache(store, trusted, ttl, log), newVisibilities(store, trusted, ttl, nil, log), newLinks(store, trusted, log)
	}
	known := func() [3]bool {
		_, tag := tags.get(key)
		_, _, public := seen.get(repo)
		return [3]bool{tag, public, linked.has(repo, d)}
	}
	all := [3]bool{true, true, true}
	for _, c := range []struct {
		via  []string
		want [3]bool // while the liar is revoked, and after it is trusted again
	}{{[]string{"liar", "honest"}, [3]bool{}}, {[]string{"honest"}, all}, {nil, all}} {
		for _, where := range []string{"in memory", "on disk"} {
			restart()
			revoked = false
			tags.set(key, resolvedIn(tracker.Answer{Digest: d, Via: c.via}, time.Now()))
			seen.set(repo, visibility{Kind: tracker.Public, At: time.Now(), Via: c.via})
			linked.addFrom(repo, d, 0, c.via)
			if where == "on disk" {
				restart()
			}
			if got := known(); got != all {
				t.Fatalf("tag, visibility and link %s through %v are known: %v; want all", where, c.via, got)
			}
			for _, revoked = range []bool{true, false} {
				if got := known(); got != c.want {
					t.Errorf("tag, visibility and link %s through %v are known: %v; want %v (liar revoked: %v)", where, c.via, got, c.want, revoked)
				}
			}
		}
	}
}

func TestTagTTLCountsWhenATagIsRead(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	restart := func(ttl time.Duration) *tagCache {
		return newTagCache(store, nil, func(oci.Repository) time.Duration { return ttl }, log)
	}
	answer := func(version string, age time.Duration) resolvedTag {
		return resolvedTag{Descriptor: oci.Descriptor{Digest: oci.FromBytes(oci.SHA256, []byte(version))}, At: time.Now().Add(-age)}
	}
	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
	all, some := newTagKey(repo, "latest", nil), newTagKey(repo, "latest", oci.ManifestTypes()[:2])
	restart(24*time.Hour).set(all, answer("1", time.Hour))
	for ttl, want := range map[time.Duration]bool{time.Minute: false, 24 * time.Hour: true} {
		if got, known := restart(ttl).get(all); !known || got.fresh() != want {
			t.Errorf("with tag_ttl %v, an answer of an hour ago is known: %v, fresh: %v; want true, %v", ttl, known, got.fresh(), want)
		}
	}
	restart(24*time.Hour).set(some, answer("2", 0))
	if got, known := restart(24 * time.Hour).get(all); !known || got.fresh() {
		t.Errorf("after other clients got a new digest, the old one is known: %v, fresh: %v; want true, false", known, got.fresh())
	}
}
