package mirror

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/cache/blobstore"
	"github.com/pullonce/pullonce/internal/cache/oci"
)

func TestTagTTLCountsWhenATagIsRead(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	restart := func(ttl time.Duration) *Mirror {
		cfg := Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: ttl}}}
		return &Mirror{cache: newEntryCache(store, log), upstreams: &Upstreams{cfg: cfg}}
	}
	version := func(text string, age time.Duration) entry {
		return entry{Digest: oci.FromBytes(oci.SHA256, []byte(text)), At: time.Now().Add(-age)}
	}
	repo, latest := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, oci.Reference{Tag: "latest"}
	all, some := manifestKey(repo, latest, nil), manifestKey(repo, latest, oci.ManifestTypes()[:2])
	restart(time.Hour).cache.set(all, version("1", 10*time.Minute))
	for ttl, want := range map[time.Duration]bool{time.Minute: false, time.Hour: true} {
		if _, fresh := restart(ttl).cached(all, withoutCredentials); fresh != want {
			t.Errorf("with tag_ttl %v, an answer of ten minutes ago is fresh: %v; want %v", ttl, fresh, want)
		}
	}
	restart(time.Hour).cache.set(some, version("2", 0))
	_, known := restart(time.Hour).cache.get(all)
	if _, fresh := restart(time.Hour).cached(all, withoutCredentials); !known || fresh {
		t.Errorf("after other clients got a new digest, the old one is known: %v, fresh: %v; want true, false",
			known, fresh)
	}
}

// P6.
func TestALongTagTTLKeepsNoTagPublicForMoreThanAnHour(t *testing.T) {
	m := &Mirror{
		upstreams: &Upstreams{cfg: Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: 24 * time.Hour}}}},
	}
	if m.isFresh(manifestKey(testRepo, latest, nil), entryOf("1", time.Hour), withoutCredentials) {
		t.Error("an answer of an hour ago is fresh; want the upstream asked again")
	}
}

// Requests with different tokens are not shared, so their answers can arrive in any order.
func TestALateAnswerDoesNotMoveATagBack(t *testing.T) {
	cache, tag, want := newTestMirror(t).cache, manifestKey(testRepo, latest, nil), entryOf("new", 0)
	cache.set(tag, want)
	cache.set(tag, entryOf("old", time.Second))
	if got, _ := cache.get(tag); got.Digest != want.Digest {
		t.Errorf("the tag is %s; want %s", got.Digest, want.Digest)
	}
}

// Registries also answer 404 when the client does not accept the type of the manifest.
func TestANotFoundForOtherMediaTypesHidesNoLastKnownDigest(t *testing.T) {
	m, known := newTestMirror(t), entryOf("1", time.Second)
	m.cache.set(manifestKey(testRepo, latest, nil), known)
	accept := []string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList}
	m.noteRefusal(manifestKey(testRepo, latest, accept), withoutCredentials, oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); got != known.Digest {
		t.Errorf("LastKnown after a 404 for indexes = %q; want %s", got, known.Digest)
	}
	m.noteRefusal(manifestKey(testRepo, latest, append(accept, known.MediaType)), withoutCredentials,
		oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); !got.IsZero() {
		t.Errorf("LastKnown after a 404 for the manifest's own type = %s; want none", got)
	}
}

// The other answer arrives after the leader has stored the warm, and before this node has read the plan.
func TestAnAnswerForOtherMediaTypesKeepsNoDigestFromBeforeAWarm(t *testing.T) {
	m, tag, warmed := newTestMirror(t), manifestKey(testRepo, latest, nil), entryOf("new", time.Second)
	m.cache.set(tag, entryOf("old", 2*time.Second))
	m.cache.set(manifestKey(testRepo, latest, []string{oci.MediaTypeDockerManifest}), entryOf("other", 0))
	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, warmed.At)
	if got, _ := m.cache.get(tag); got.Digest != warmed.Digest || !got.Expired {
		t.Errorf("the answer after the warm = %+v; want %s, for outages only", got, warmed.Digest)
	}
}

// P3.
func TestAWarmKeepsItsDigestForClientsThatAcceptFewerMediaTypes(t *testing.T) {
	m, warmed := newTestMirror(t), entryOf("1", time.Second)
	onlyOCI := manifestKey(testRepo, latest, []string{oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest})
	m.cache.set(onlyOCI, warmed)
	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, time.Now())
	if got, _ := m.cache.get(onlyOCI); got.Digest != warmed.Digest || !got.Expired {
		t.Errorf("the entry after the warm = %+v; want %s, for outages only", got, warmed.Digest)
	}
}
