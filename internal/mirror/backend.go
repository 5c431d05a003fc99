package mirror

import (
	"context"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A backend serves a single tag, manifest, blob or list. The implementations are upstreamBackend, hostedBackend and
// importBackend. See backendFor.
type backend interface {
	imageBackend

	// repository returns the repository that stores the content. For an import, it differs from the requested name.
	repository() oci.Repository
	// The remaining methods implement the backend-specific parts of the corresponding Mirror methods.
	allow(ctx context.Context, caller auth.Caller) error
	manifest(ctx context.Context, headOnly bool) (Manifest, error)
	blob(ctx context.Context, ranged bool) (Blob, error)
	statBlob(ctx context.Context) (int64, error)
	referrers(ctx context.Context) (Page, error)
}

// A target is the content that a backend serves.
type target struct {
	m *Mirror
	cacheKey
}

func (t target) repository() oci.Repository { return t.Repo }

func (t target) want(size int64) transfer.BlobRequest {
	return transfer.BlobRequest{
		Repository: t.Repo,
		Digest:     t.Ref.Digest,
		Size:       size,
		ListedIn:   t.m.upstreams.listings.listedIn(t.cacheKey),
	}
}

// backendFor returns the backend for k. Hosted and imported images are served from the catalog, and all others from the
// upstream. The choice is cached for the client request, so that content is read from the same backend that Allow
// checked.
func (m *Mirror) backendFor(ctx context.Context, k cacheKey) backend {
	if m.cfg.IsHosted(k.Repo) {
		return hostedBackend{target{m, k}}
	}

	request := requestOf(ctx)
	if request.routed == k {
		return request.backend
	}

	request.routed = k
	request.backend = upstreamBackend{target{m, k}}
	if m.policy.HasImports(ctx, k.Repo, k.Kind == tracker.GetManifest) {
		k.Repo = oci.ImportRepository(m.cfg.HostedPrefix, k.Repo)
		if imported := (importBackend{hostedBackend{target{m, k}}}); imported.exists(ctx) {
			request.backend = imported
		}
	}

	return request.backend
}

// followPin returns the pinned digest when ref is a pinned tag, and ref otherwise. The result is cached per client
// request.
func (m *Mirror) followPin(ctx context.Context, repo oci.Repository, ref oci.Reference) oci.Reference {
	if ref.Tag == "" {
		return ref
	}

	r := requestOf(ctx)
	if r.followed != (oci.Reference{}) {
		return r.followed
	}

	if d, ok := m.policy.Pinned(ctx, repo, ref.Tag); ok {
		ref = oci.Reference{Digest: d}
	}
	r.followed = ref
	return ref
}

// A clientRequest caches the decisions made for one client request, so that the response contains exactly the content
// that Allow checked.
type clientRequest struct {
	followed oci.Reference // the result of followPin; zero before the first call

	routed  cacheKey // the key passed to backendFor, or zero
	backend backend  // the result of backendFor

	allowed cacheKey // the key that Allow accepted, or zero
	entry   entry    // the lookup result for that key
}

type clientRequestKey struct{}

// WithRequest returns a context for a single request from c. With this context, Allow and Manifest resolve a tag to the
// same digest, even if the tag or its pin changes between the calls. The context must not be used concurrently or for
// more than one tag.
func WithRequest(ctx context.Context, c auth.Caller) context.Context {
	return context.WithValue(auth.WithCaller(ctx, c), clientRequestKey{}, &clientRequest{})
}

// requestOf returns the request stored in ctx by WithRequest, or a new request if there is none.
func requestOf(ctx context.Context) *clientRequest {
	if r, ok := ctx.Value(clientRequestKey{}).(*clientRequest); ok {
		return r
	}
	return &clientRequest{}
}
