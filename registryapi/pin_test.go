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

// An endingPin pins every tag at d, and ends after the first question.
type endingPin struct {
	d     oci.Digest
	ended atomic.Bool
}

func (p *endingPin) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	return p.d, !p.ended.Swap(true)
}

func (*endingPin) PullFailed(oci.Repository, oci.Digest, error)          {}
func (*endingPin) Keeps(oci.Repository, oci.Digest) bool                 { return false }
func (*endingPin) CheckBlocked(oci.Repository, oci.Digest) error         { return nil }
func (*endingPin) AwaitPlan(context.Context)                             {}
func (*endingPin) HasImports(context.Context, oci.Repository, bool) bool { return false }

// onlyNode is the mirror.Owners of a farm with one node.
type onlyNode struct{}

func (onlyNode) QueryOwner(
	ctx context.Context, _ string, _ tracker.Query,
	own func(context.Context, search.Attempt) (tracker.Response, error),
) (tracker.Response, error) {
	return own(ctx, search.Attempt{})
}

func (onlyNode) QueryServers(context.Context, tracker.Query) []tracker.Response { return nil }

func (onlyNode) FetchManifest(context.Context, oci.Digest, bool) ([]byte, bool) {
	return nil, false
}

func (*endingPin) KeptDigest(oci.Repository, string) (oci.Digest, time.Time) {
	return oci.Digest{}, time.Time{}
}

func (*endingPin) IsPinned(oci.Repository, oci.Digest) bool { return false }

func (onlyNode) IsOwnedByServer(oci.Digest) bool { return true }

func (onlyNode) BlobChanged(oci.Digest) {}

func (onlyNode) IsHeld(context.Context, oci.Digest) bool { return false }

// newMirror returns a Mirror that reads Docker Hub at url until the test ends.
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
	m := mirror.New(cfg, mirror.Parts{
		Store:     store,
		Upstreams: upstreams,
		Owners:    onlyNode{},
		Joined:    joined,
		HasEgress: true,
		Metrics:   prometheus.NewRegistry(),
	}, registrytest.DiscardLogger())
	m.AttachPolicy(plan)
	t.Cleanup(m.Stop)
	return m
}

func TestTheAccessCheckAndTheReadOfOneRequestFollowTheSamePin(t *testing.T) {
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
	pin := &endingPin{d: oci.FromBytes(oci.SHA256, []byte(versions[0]))}
	server := serve(t, registrytest.Config(), newMirror(t, registry.URL(), pin))
	for i, want := range versions { // the second request begins after the end of the pin
		if got := ask(t, server, "GET", "/v2/library/app/manifests/latest"); got.Status != http.StatusOK ||
			got.Body != want {
			t.Errorf("request %d = %d %q; want 200 %q", i, got.Status, got.Body, want)
		}
	}
}
