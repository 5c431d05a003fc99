package registryapi_test

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/registrytest"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A oneShotPin pins every tag to d, and expires after the first call to Pinned.
type oneShotPin struct {
	d       oci.Digest
	expired atomic.Bool
}

func (p *oneShotPin) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	return p.d, !p.expired.Swap(true)
}

func (*oneShotPin) PullFailed(oci.Repository, oci.Digest, error)          {}
func (*oneShotPin) Keeps(oci.Repository, oci.Digest) bool                 { return false }
func (*oneShotPin) CheckBlocked(oci.Repository, oci.Digest) error         { return nil }
func (*oneShotPin) AwaitPlan(context.Context)                             {}
func (*oneShotPin) HasImports(context.Context, oci.Repository, bool) bool { return false }

func (*oneShotPin) IsPinnedAsPublic(context.Context, oci.Repository, oci.Digest) (bool, error) {
	return false, nil
}

// singleNode implements mirror.Owners for a farm with one node.
type singleNode struct{}

func (singleNode) QueryOwner(
	ctx context.Context, _ string, _ tracker.Query,
	own func(context.Context, search.Attempt) (tracker.Response, error),
) (tracker.Response, error) {
	return own(ctx, search.Attempt{})
}

func (singleNode) QueryServers(context.Context, tracker.Query) []tracker.Response { return nil }

func (singleNode) FetchManifest(context.Context, oci.Digest, bool) ([]byte, bool) {
	return nil, false
}

func (*oneShotPin) KeptDigest(oci.Repository, string) (oci.Digest, time.Time) {
	return oci.Digest{}, time.Time{}
}

func (*oneShotPin) IsPinned(oci.Repository, oci.Digest) bool { return false }

func (singleNode) IsOwnedByServer(oci.Digest) bool { return true }

func (singleNode) BlobChanged(oci.Digest) {}

func (singleNode) IsHeld(context.Context, oci.Digest) bool { return false }

// newMirror returns a Mirror that uses url as its Docker Hub upstream. The Mirror stops when the test ends.
func newMirror(t *testing.T, url string, plan mirror.Policy) *mirror.Mirror {
	t.Helper()
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), registrytest.DiscardLogger())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })

	up := mirror.Upstream{Client: upstream.Default()}
	up.Client.URL = url
	cfg := mirror.Config{Upstreams: map[string]mirror.Upstream{oci.DockerHub: up}}
	upstreams, err := mirror.OpenUpstreams(cfg, store, registrytest.DiscardLogger())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(upstreams.Close)

	joined := make(chan struct{})
	close(joined)
	m := mirror.New(cfg, mirror.Deps{
		Store:     store,
		Upstreams: upstreams,
		Owners:    singleNode{},
		Joined:    joined,
		HasEgress: true,
		Metrics:   prometheus.NewRegistry(),
	}, registrytest.DiscardLogger())
	m.AttachPolicy(plan)
	t.Cleanup(m.Stop)
	return m
}

// A request for a pinned tag must return the pinned digest, even if the pin expires between the request's access check
// and its manifest lookup.
func TestPinExpiryDoesNotAffectRequestInProgress(t *testing.T) {
	registry, err := hub.Start(hub.Config{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = registry.Close() })

	const manifest = `{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}`
	versions := []string{manifest, manifest + "\n"}
	for _, raw := range versions {
		if _, err := registry.PutManifest("library/app", "latest", oci.MediaTypeOCIIndex, []byte(raw)); err != nil {
			t.Fatal(err)
		}
	}

	pin := &oneShotPin{d: oci.FromBytes(oci.SHA256, []byte(versions[0]))}
	server := serve(t, registrytest.Config(), newMirror(t, registry.URL(), pin))

	for i, want := range versions { // the pin has expired by the second request
		got := send(t, server, "GET", "/v2/library/app/manifests/latest")
		if got.Status != http.StatusOK || got.Body != want {
			t.Errorf("manifest request %d = %d %q; want 200 %q", i, got.Status, got.Body, want)
		}
	}
}
