package record

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

var (
	testRepo = oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
	latest   = oci.Reference{Tag: "latest"}
)

func newCache(t *testing.T, isServer bool) *Cache {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })

	isHosted := func(repo oci.Repository) bool { return repo.Upstream == "farm.internal" }
	return NewCache(Config{Server: isServer, IsHosted: isHosted}, store, log)
}

func tagKey(tag string) Key { return ManifestKey(testRepo, oci.Reference{Tag: tag}, nil) }

// entryOf returns a public entry of the given age for an image manifest with the given content.
func entryOf(content string, age time.Duration) Entry {
	return Entry{
		Digest:    oci.FromBytes(oci.SHA256, []byte(content)),
		MediaType: oci.MediaTypeOCIManifest,
		kind:      Found,
		at:        time.Now().Add(-age),
	}
}

// A tag is cached separately for each set of accepted media types. Once one client sees that the tag has moved, clients
// that accept other types must no longer receive the old digest (P16).
func TestTagMoveAppliesAcrossMediaTypes(t *testing.T) {
	const index, manifest = oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest
	old, moved := entryOf("old", time.Minute), entryOf("moved", 0)

	for name, c := range map[string]struct {
		engine, poller []string
		newType        string
		hasSeenOld     bool
		want           oci.Digest
	}{
		"same media type":           {nil, []string{manifest}, manifest, false, moved.Digest},
		"new type accepted by both": {nil, []string{index, manifest}, index, false, moved.Digest},
		"new type not accepted":     {[]string{manifest}, nil, index, true, oci.Digest{}},
		"possible format variant":   {[]string{manifest}, nil, index, false, old.Digest},
	} {
		cache := newCache(t, false)
		engine, poller := ManifestKey(testRepo, latest, c.engine), ManifestKey(testRepo, latest, c.poller)
		cache.Set(engine, old)
		if c.hasSeenOld {
			cache.Set(poller, old)
		}

		moved.MediaType = c.newType
		cache.Set(poller, moved)
		if got, _ := cache.Get(engine); got.Digest != c.want {
			t.Errorf("%s: after another client saw the tag move, the cached digest = %q; want %q",
				name, got.Digest, c.want)
		}
	}
}

// An older upstream response must not overwrite a newer one in the cache. Responses can arrive out of order, because
// requests with different tokens are not coalesced.
func TestCacheSetIgnoresOlderEntry(t *testing.T) {
	cache := newCache(t, false)
	tag := ManifestKey(testRepo, latest, nil)
	want := entryOf("new", 0)

	cache.Set(tag, want)
	cache.Set(tag, entryOf("old", time.Second))
	if got, _ := cache.Get(tag); got.Digest != want.Digest {
		t.Errorf("cached digest after setting an older entry = %s; want %s", got.Digest, want.Digest)
	}
}
