package mirror

import (
	"context"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A backend serves one tag, manifest, blob or list. It is an upstreamBackend, a hostedBackend or an importBackend. Each
// request calls backendFor once to choose it, so the code below that call never has to tell them apart.
type backend interface {
	imageBackend

	// repository returns the repository that has the content. For an import, that is not the one the client named.
	repository() oci.Repository
	// The other methods are the steps of the Mirror methods with the same names that depend on the backend.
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

func (t target) repository() oci.Repository { return t.repo }

func (t target) want(size int64) transfer.Want {
	return transfer.Want{Repository: t.repo, Digest: t.ref.Digest, Size: size}
}

// backendFor decides which backend serves k: the catalog for a hosted name or an imported image, and otherwise the
// upstream. Within one client request it repeats its first result, so that the read uses the backend that Allow has
// checked.
func (m *Mirror) backendFor(ctx context.Context, k cacheKey) backend {
	if m.cfg.IsHosted(k.repo) {
		return hostedBackend{target{m, k}}
	}
	request := requestOf(ctx)
	if request.routed == k {
		return request.backend
	}
	request.routed, request.backend = k, upstreamBackend{target{m, k}}
	if m.policy.HasImports(ctx, k.repo, k.kind == tracker.GetManifest) {
		k.repo = oci.ImportRepository(m.cfg.HostedPrefix, k.repo)
		if imported := (importBackend{hostedBackend{target{m, k}}}); imported.exists(ctx) {
			request.backend = imported
		}
	}
	return request.backend
}

// followPin returns the pinned digest when ref is a pinned tag, and ref otherwise. Within one client request it repeats
// its first result.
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

// A clientRequest holds the decisions made for one client request, so that Allow and the read after it agree.
type clientRequest struct {
	followed oci.Reference // the result of followPin; zero before the first call

	routed  cacheKey // zero before the first call of backendFor
	backend backend  // serves routed

	allowed cacheKey // zero until Allow has succeeded
	entry   entry    // for allowed
}

type clientRequestKey struct{}

// WithRequest returns the context for one request of the client c. With it, Manifest uses the same pin and digest as
// Allow, even if they change in between. Use it for one tag only, and in one goroutine at a time.
func WithRequest(ctx context.Context, c auth.Caller) context.Context {
	return context.WithValue(auth.WithCaller(ctx, c), clientRequestKey{}, &clientRequest{})
}

// requestOf returns the request that WithRequest has put into ctx, or else a new one.
func requestOf(ctx context.Context) *clientRequest {
	if r, ok := ctx.Value(clientRequestKey{}).(*clientRequest); ok {
		return r
	}
	return &clientRequest{}
}
