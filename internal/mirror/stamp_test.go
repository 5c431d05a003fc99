package mirror

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// stamped returns an entry from a server whose clock is ahead by the given duration.
func stamped(content string, age, ahead time.Duration) entry {
	e := entryOf(content, age)
	response := tracker.Response{Digest: e.Digest, MediaType: e.MediaType, Stamp: e.At().Add(ahead).UnixNano()}
	return record.FromPeer(record.ManifestKey(testRepo, latest, nil), response, e.At())
}

// Entries for different client classes are ordered by their stamps, even if their ages disagree (P16).
func TestStampOrdersClientClasses(t *testing.T) {
	m := newTestMirror(t, func(cfg *Config) { cfg.Server = true })
	narrow := record.ManifestKey(testRepo, latest, []string{oci.MediaTypeOCIManifest})
	wider := record.ManifestKey(testRepo, latest, []string{oci.MediaTypeOCIManifest, oci.MediaTypeOCIIndex})
	want := stamped("new", time.Hour, 2*time.Hour)
	m.cache.SetCopy(record.ManifestKey(testRepo, latest, nil), want)
	m.cache.SetCopy(wider, stamped("old", time.Minute, 0))
	m.cache.SetCopy(narrow, stamped("removed", time.Minute, 0))
	m.cache.Remove(narrow)

	if got, _ := m.cache.GetForOutage(narrow); got.Digest != want.Digest {
		t.Errorf("getForOutage() = %+v; want %+v", got, want)
	}
	if got, _ := m.Images().LastKnown(testRepo, latest.Tag, false); got != want.Digest {
		t.Errorf("LastKnown() = %s; want %s", got, want.Digest)
	}

	m.names.recordRejection(narrow, withoutCredentials, oci.ErrNotFound)
	if got, _ := m.cache.Latest(narrow, false, []entry{want}); got.Kind() != record.Missing {
		t.Errorf("latest() after a 404 = %+v; want the rejection", got)
	}
}

// After a restart with a slow clock, an earlier warm-up job must not replace a record that only looks older (P16).
func TestExpireTagKeepsLaterStamp(t *testing.T) {
	m := newTestMirror(t)
	k := record.ManifestKey(testRepo, latest, nil)
	want := stamped("new", time.Hour, time.Hour)
	warmed := entryOf("warmed", time.Minute)
	m.cache.Set(k, want)

	m.Images().ExpireTag(oci.Image{Repository: testRepo, Tag: latest.Tag, Digest: warmed.Digest}, warmed.At())
	if got, _ := m.cache.Get(k); got.Digest != want.Digest || !got.IsExpired() {
		t.Errorf("entry after ExpireTag = %+v; want an expired entry with digest %s", got, want.Digest)
	}
}
