package mirror

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

var (
	testRepo = oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}
	latest   = oci.Reference{Tag: "latest"}
)

// newTestMirror returns a Mirror without a farm, which can only answer from its cache.
func newTestMirror(t *testing.T) *Mirror {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	cfg, hub := Default(), DefaultUpstream(oci.DockerHub)
	hub.TagTTL = time.Hour
	cfg.Upstreams[oci.DockerHub] = hub
	upstreams, err := OpenUpstreams(cfg, store, log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(upstreams.Close)
	m := New(cfg, Parts{Store: store, Upstreams: upstreams, Metrics: prometheus.NewRegistry()}, log)
	t.Cleanup(m.Stop)
	return m
}

// entryOf returns a public answer that names an image manifest.
func entryOf(content string, age time.Duration) entry {
	return entry{
		Digest:    oci.FromBytes(oci.SHA256, []byte(content)),
		MediaType: oci.MediaTypeOCIManifest,
		At:        time.Now().Add(-age),
	}
}

// P6.
func TestATagThatMovesAfterTheAccessCheckOpensNoPrivateManifest(t *testing.T) {
	m, tag := newTestMirror(t), manifestKey(testRepo, latest, nil)
	public, secret := entryOf("public", time.Second), entryOf("secret", 0)
	secret.Private = true
	m.cache.set(tag, public)
	ctx := WithRequest(t.Context(), auth.Caller{})
	if err := m.Allow(ctx, auth.Request{
		Repository: testRepo,
		Action:     auth.Read,
		Target:     auth.Target{Manifest: latest},
	}); err != nil {
		t.Fatal(err)
	}
	m.cache.set(tag, secret)
	if got, err := m.Manifest(ctx, testRepo, latest, nil, true); err != nil || got.Digest != public.Digest {
		t.Errorf("Manifest = %s, %v; want %s, which Allow has checked", got.Digest, err, public.Digest)
	}
}

// An endingPin pins a tag for one call.
type endingPin struct {
	Policy
	digest oci.Digest
}

func (p *endingPin) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	d := p.digest
	p.digest = oci.Digest{}
	return d, !d.IsZero()
}

// Otherwise the access check would see the pinned manifest, and the read a later one that may be private (P6).
func TestAPinThatEndsDuringARequestHoldsForThatRequest(t *testing.T) {
	pinned := oci.FromBytes(oci.SHA256, nil)
	m, ctx := &Mirror{policy: &endingPin{digest: pinned}}, WithRequest(t.Context(), auth.Caller{})
	for _, step := range []string{"access check", "read"} {
		if got := m.followPin(ctx, testRepo, latest); got.Digest != pinned {
			t.Errorf("the %s is about %s; want %s", step, got, pinned)
		}
	}
}

func TestOnlyRepositoriesWithoutPrivatePullsAreKnownAsPublic(t *testing.T) {
	m := newTestMirror(t)
	before := m.KnownPublic(testRepo)
	m.access.recordPull(testRepo, entry{})
	public := m.KnownPublic(testRepo)
	m.access.recordPull(testRepo, entry{Private: true})
	m.access.recordPull(testRepo, entry{})
	if after := m.KnownPublic(testRepo); before || !public || after {
		t.Errorf("KnownPublic at first, after a public and a private pull = %t, %t, %t; want false, true, false",
			before, public, after)
	}
}
