package registryapi

import (
	"context"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// Registry reads the content of upstream repositories. Its methods must be safe for concurrent use and return soon
// after ctx ends. They return the errors of package oci: ErrNotFound when the content does not exist, and
// ErrUnavailable when that could not be determined. They report slow work to the progress.Meter of ctx, so that ctx
// does not time out.
type Registry interface {
	// Allow authorizes requests for upstream repositories. The other methods are called only after it has returned nil.
	// They may still reject the client of ctx, with the same errors.
	Authorizer
	// Manifest returns the manifest that ref names in repo. accept lists the media types that the client accepts, in
	// its order and without parameters; nil, or "*/*" among them, means any. It helps to resolve a tag, but the result
	// may have another type. With headOnly, Raw may be nil.
	Manifest(
		ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
	) (mirror.Manifest, error)
	// Blob opens a blob of repo. ranged means that the client requested parts of it: nothing may be fetched before
	// Ready names them. ctx stays valid until the Blob is closed.
	Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (mirror.Blob, error)
	// StatBlob returns the size of a blob of repo. It does not fetch the blob.
	StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	// Tags returns a page of repo's tags in the upstream's order: at most n (0: the upstream's default), after last.
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (mirror.Page, error)
	// Referrers returns an index of the manifests in repo whose subject is d. artifactType selects one type; "" means
	// all.
	Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) (mirror.Page, error)
}
