package mirror

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

var (
	testRepo = oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}
	latest   = oci.Reference{Tag: "latest"}
)

// newTestMirror returns a Mirror that is not connected to a farm, so it can serve requests only from its cache.
func newTestMirror(t *testing.T, changes ...func(*Config)) *Mirror {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })

	cfg := Default()
	hub := DefaultUpstream(oci.DockerHub)
	hub.TagTTL = time.Hour
	cfg.Upstreams[oci.DockerHub] = hub
	for _, change := range changes {
		change(&cfg)
	}

	upstreams, err := OpenUpstreams(cfg, store, log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(upstreams.Close)

	m := New(cfg, Deps{Store: store, Upstreams: upstreams, Metrics: prometheus.NewRegistry()}, log)
	t.Cleanup(m.Stop)
	return m
}

// entryOf returns a public cache entry of the given age for an image manifest with the given content.
func entryOf(content string, age time.Duration) entry {
	found := record.Content{Digest: oci.FromBytes(oci.SHA256, []byte(content)), MediaType: oci.MediaTypeOCIManifest}
	return record.NewFound(found, record.Access{}, time.Now().Add(-age))
}

func asPrivate(e entry) entry { return e.WithAccess(record.Access{Private: true}) }

// If a tag moves to a private manifest after the access check, the request still receives the manifest that was
// authorized (P6).
func TestManifestIgnoresTagMoveAfterAccessCheck(t *testing.T) {
	m := newTestMirror(t)
	tag := record.ManifestKey(testRepo, latest, nil)
	public, secret := entryOf("public", time.Second), asPrivate(entryOf("secret", 0))
	m.cache.Set(tag, public)

	ctx := WithRequest(t.Context(), auth.Caller{})
	err := m.Allow(ctx, auth.Request{
		Repository: testRepo,
		Action:     auth.Read,
		Target:     auth.Target{Manifest: latest},
	})
	if err != nil {
		t.Fatal(err)
	}

	m.cache.Set(tag, secret)
	if got, err := m.Manifest(ctx, testRepo, latest, nil, true); err != nil || got.Digest != public.Digest {
		t.Errorf("Manifest() after the tag moved = %s, %v; want the authorized digest %s",
			got.Digest, err, public.Digest)
	}
}

// An expiringPin is a Policy whose pin expires after the first call to Pinned.
type expiringPin struct {
	Policy
	digest oci.Digest
}

func (p *expiringPin) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	d := p.digest
	p.digest = oci.Digest{}
	return d, !d.IsZero()
}

// A pin that expires during a request still applies to that request. Otherwise, the client could be authorized for the
// pinned manifest but receive a newer, private manifest (P6).
func TestPinExpiringDuringRequestStillApplies(t *testing.T) {
	pinned := oci.FromBytes(oci.SHA256, nil)
	m := &Mirror{policy: &expiringPin{digest: pinned}}
	ctx := WithRequest(t.Context(), auth.Caller{})

	for _, step := range []string{"access check", "read"} {
		if got := m.followPin(ctx, testRepo, latest); got.Digest != pinned {
			t.Errorf("during the %s, the pinned tag resolved to %s; want %s", step, got, pinned)
		}
	}
}

func TestRepositoryNotConsideredPublicAfterPrivatePull(t *testing.T) {
	m := newTestMirror(t)
	before := m.KnownPublic(testRepo)

	m.access.recordPull(testRepo, entryOf("1", 0))
	public := m.KnownPublic(testRepo)

	m.access.recordPull(testRepo, asPrivate(entryOf("2", 0)))
	m.access.recordPull(testRepo, entryOf("1", 0))
	if after := m.KnownPublic(testRepo); before || !public || after {
		t.Errorf("KnownPublic() = %t initially, %t after public pull, %t after private pull; want false, true, false",
			before, public, after)
	}
}
