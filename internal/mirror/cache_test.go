package mirror

import (
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

// A cached tag's freshness depends on the current tag_ttl, not on the value in effect when the tag was stored.
func TestTagTTLAppliesAtReadTime(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = store.Close() }()

	restart := func(ttl time.Duration) *resolver {
		cfg := Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: ttl}}}
		return &resolver{cache: record.NewCache(record.Config{}, store, log), upstreams: &Upstreams{cfg: cfg}}
	}

	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
	latest := oci.Reference{Tag: "latest"}
	all := record.ManifestKey(repo, latest, nil)
	restart(time.Hour).cache.Set(all, entryOf("1", 10*time.Minute))

	for ttl, want := range map[time.Duration]bool{time.Minute: false, time.Hour: true} {
		if _, fresh := restart(ttl).cached(all, withoutCredentials); fresh != want {
			t.Errorf("10-minute-old entry with tag_ttl %v: fresh = %v; want %v", ttl, fresh, want)
		}
	}
}

// A 404 response to an anonymous request invalidates a cached tag only if the tag is public and the request accepted
// every media type for which the tag was cached.
func TestNotFoundInvalidatesOnlyMatchingEntries(t *testing.T) {
	narrow := record.ManifestKey(testRepo, latest, []string{oci.MediaTypeOCIManifest})
	all := record.ManifestKey(testRepo, latest, nil)
	for _, c := range []struct {
		cached, missing cacheKey
		isPrivate, want bool
	}{{narrow, all, false, true}, {all, narrow, false, false}, {narrow, all, true, false}} {
		m := newTestMirror(t)
		m.cache.Set(c.cached, entryOf("1", time.Second).WithAccess(record.Access{Private: c.isPrivate}))

		m.names.recordRejection(c.missing, withoutCredentials, oci.ErrNotFound)
		if got, _ := m.cache.Get(c.cached); got.IsGone() != c.want {
			t.Errorf("tag cached for media type set %d (private: %t) after a 404 for set %d: invalidated = %t; want %t",
				c.cached.Class, c.isPrivate, c.missing.Class, got.IsGone(), c.want)
		}
	}
}

// A public tag is revalidated after an hour even if tag_ttl is longer, because it may have become private (P6).
func TestTagTTLCappedAtOneHour(t *testing.T) {
	m := &resolver{
		upstreams: &Upstreams{cfg: Config{Upstreams: map[string]Upstream{oci.DockerHub: {TagTTL: 24 * time.Hour}}}},
	}
	if m.isFresh(record.ManifestKey(testRepo, latest, nil), entryOf("1", time.Hour)) {
		t.Error("1-hour-old entry is fresh with tag_ttl 24h; want it expired")
	}
	if !m.isFresh(record.ManifestKey(testRepo, latest, nil), entryOf("1", 30*time.Minute)) {
		t.Error("30-minute-old entry is expired with tag_ttl 24h; want it fresh")
	}
}

// Registries also return 404 if the client does not accept the manifest's media type. Such a response must not
// invalidate the tag's last known digest.
func TestLastKnownDigestSurvives404ForOtherMediaTypes(t *testing.T) {
	m := newTestMirror(t)
	known := entryOf("1", time.Second)
	m.cache.Set(record.ManifestKey(testRepo, latest, nil), known)

	accept := []string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList}
	m.names.recordRejection(record.ManifestKey(testRepo, latest, accept), withoutCredentials, oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); got != known.Digest {
		t.Errorf("LastKnown() after a 404 for index media types = %q; want %s", got, known.Digest)
	}

	m.names.recordRejection(record.ManifestKey(testRepo, latest, append(accept, known.MediaType)), withoutCredentials,
		oci.ErrNotFound)
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, true); !got.IsZero() {
		t.Errorf("LastKnown() after a 404 for the manifest's media type = %s; want no digest", got)
	}
}

// Warming a tag must replace its older cached digest, even if a response for a different media type was cached after
// the warm-up job was created.
func TestExpireTagReplacesOlderDigest(t *testing.T) {
	m := newTestMirror(t)
	tag := record.ManifestKey(testRepo, latest, nil)
	warmed := entryOf("new", time.Second)
	other := entryOf("other", 0)
	other.MediaType = oci.MediaTypeDockerManifest
	m.cache.Set(tag, entryOf("old", 2*time.Second))
	m.cache.Set(record.ManifestKey(testRepo, latest, []string{other.MediaType}), other)

	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, warmed.At())
	if got, _ := m.cache.Get(tag); got.Digest != warmed.Digest || !got.IsExpired() {
		t.Errorf("entry after ExpireTag = %+v; want an expired entry with digest %s", got, warmed.Digest)
	}
}

// Warming a tag keeps entries that already have the warmed digest, so clients that accept fewer media types can still
// pull the tag during an outage (P3).
func TestExpireTagKeepsMatchingDigest(t *testing.T) {
	m := newTestMirror(t)
	warmed := entryOf("1", time.Second)
	onlyOCI := record.ManifestKey(testRepo, latest, []string{oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest})
	m.cache.Set(onlyOCI, warmed)

	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, time.Now())
	if got, _ := m.cache.Get(onlyOCI); got.Digest != warmed.Digest || !got.IsExpired() {
		t.Errorf("entry after ExpireTag = %+v; want an expired entry with digest %s", got, warmed.Digest)
	}
}

// Copies are written to disk, but are not sent back to other servers. If the store evicts a blob's link, the link is
// saved again when it is used (P6, P15).
func TestCopiedEntryIsSavedButNotResent(t *testing.T) {
	m := newTestMirror(t)
	e := asPrivate(entryOf("layer", time.Minute))
	link, tag := record.BlobKey(testRepo, e.Digest), record.ManifestKey(testRepo, latest, nil)
	_, cursor := m.RecordsSince(0)

	for _, k := range []cacheKey{link, tag} {
		m.cache.SetCopy(k, e)
		m.names.cached(k, withCredentials)
	}

	restarted := record.NewCache(record.Config{}, m.store, m.log)
	for _, k := range []cacheKey{link, tag} {
		if got, _ := restarted.Get(k); !got.IsPrivate() || !got.At().Equal(e.At()) {
			t.Errorf("record on disk for %s = %+v; want a private entry with timestamp %v", k, got, e.At())
		}
	}
	if _, next := m.RecordsSince(cursor); next != cursor {
		t.Errorf("using copied entries queued %d records for other servers; want none", next-cursor)
	}

	m.store.DropRecord(link.Record())
	m.names.cached(link, withCredentials)
	if !m.store.HasRecord(link.Record()) || !m.store.HasRecord(record.PrivateBlobKey(e.Digest).Record()) {
		t.Error("evicted blob link is not on disk after it was used again; want it saved again")
	}
}
