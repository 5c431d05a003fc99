package mirror

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestTagTTLCountsWhenATagIsRead(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()
	restart := func(ttl time.Duration) *resolver {
		cfg := Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: ttl}}}
		return &resolver{cache: newEntryCache(store, log), upstreams: &Upstreams{cfg: cfg}}
	}
	version := func(text string, age time.Duration) entry {
		return entry{Digest: oci.FromBytes(oci.SHA256, []byte(text)), At: time.Now().Add(-age)}
	}
	repo, latest := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, oci.Reference{Tag: "latest"}
	all := manifestKey(repo, latest, nil)
	restart(time.Hour).cache.set(all, version("1", 10*time.Minute))
	for ttl, want := range map[time.Duration]bool{time.Minute: false, time.Hour: true} {
		if _, fresh := restart(ttl).cached(all, withoutCredentials); fresh != want {
			t.Errorf("with tag_ttl %v, an answer of ten minutes ago is fresh: %v; want %v", ttl, fresh, want)
		}
	}
}

// P16.
func TestATagNeverKeepsADigestThatAnotherClassHasSeenItLeave(t *testing.T) {
	const index, manifest = oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest
	old, moved := entryOf("old", time.Minute), entryOf("moved", 0)
	for name, c := range map[string]struct {
		engine, poller []string
		newType        string
		hasSeenOld     bool
		want           oci.Digest
	}{
		"the same type":             {nil, []string{manifest}, manifest, false, moved.Digest},
		"a type that both accept":   {nil, []string{index, manifest}, index, false, moved.Digest},
		"a type that it lacks":      {[]string{manifest}, nil, index, true, oci.Digest{}},
		"perhaps only another form": {[]string{manifest}, nil, index, false, old.Digest},
	} {
		cache := newTestMirror(t).cache
		engine, poller := manifestKey(testRepo, latest, c.engine), manifestKey(testRepo, latest, c.poller)
		cache.set(engine, old)
		if c.hasSeenOld {
			cache.set(poller, old)
		}
		moved.MediaType = c.newType
		cache.set(poller, moved)
		if got, _ := cache.get(engine); got.Digest != c.want {
			t.Errorf("%s: the engine's entry names %q; want %q", name, got.Digest, c.want)
		}
	}
}

func TestANotFoundEndsOnlyTheClassesWhoseTypesItHasAccepted(t *testing.T) {
	narrow, all := manifestKey(testRepo, latest, []string{oci.MediaTypeOCIManifest}), manifestKey(testRepo, latest, nil)
	for _, c := range []struct {
		cached, missing cacheKey
		isPrivate, want bool
	}{{narrow, all, false, true}, {all, narrow, false, false}, {narrow, all, true, false}} {
		m, e := newTestMirror(t), entryOf("1", time.Second)
		e.Private = c.isPrivate
		m.cache.set(c.cached, e)
		m.names.recordRejection(c.missing, withoutCredentials, oci.ErrNotFound)
		if got, _ := m.cache.get(c.cached); got.Gone != c.want {
			t.Errorf("class %d (private: %t) is gone after an anonymous 404 for class %d: %t; want %t",
				c.cached.class, c.isPrivate, c.missing.class, got.Gone, c.want)
		}
	}
}

// P6.
func TestALongTagTTLKeepsNoTagPublicForMoreThanAnHour(t *testing.T) {
	m := &resolver{
		upstreams: &Upstreams{cfg: Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: 24 * time.Hour}}}},
	}
	if m.isFresh(manifestKey(testRepo, latest, nil), entryOf("1", time.Hour)) {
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
	m.names.recordRejection(manifestKey(testRepo, latest, accept), withoutCredentials, oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); got != known.Digest {
		t.Errorf("LastKnown after a 404 for indexes = %q; want %s", got, known.Digest)
	}
	m.names.recordRejection(manifestKey(testRepo, latest, append(accept, known.MediaType)), withoutCredentials,
		oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); !got.IsZero() {
		t.Errorf("LastKnown after a 404 for the manifest's own type = %s; want none", got)
	}
}

// The other answer arrives after the leader has stored the warm-up job, and before this node has read the plan.
func TestAnAnswerForOtherMediaTypesKeepsNoDigestFromBeforeAWarm(t *testing.T) {
	m := newTestMirror(t)
	tag := manifestKey(testRepo, latest, nil)
	warmed := entryOf("new", time.Second)
	other := entryOf("other", 0)
	other.MediaType = oci.MediaTypeDockerManifest
	m.cache.set(tag, entryOf("old", 2*time.Second))
	m.cache.set(manifestKey(testRepo, latest, []string{other.MediaType}), other)
	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, warmed.At)
	if got, _ := m.cache.get(tag); got.Digest != warmed.Digest || !got.Expired {
		t.Errorf("the answer after the warm-up job = %+v; want %s, for outages only", got, warmed.Digest)
	}
}

// P3.
func TestAWarmKeepsItsDigestForClientsThatAcceptFewerMediaTypes(t *testing.T) {
	m, warmed := newTestMirror(t), entryOf("1", time.Second)
	onlyOCI := manifestKey(testRepo, latest, []string{oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest})
	m.cache.set(onlyOCI, warmed)
	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, time.Now())
	if got, _ := m.cache.get(onlyOCI); got.Digest != warmed.Digest || !got.Expired {
		t.Errorf("the entry after the warm-up job = %+v; want %s, for outages only", got, warmed.Digest)
	}
}
