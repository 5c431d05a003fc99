package registryapi

import (
	"context"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// Registry reads the content of upstream repositories. Its methods must be safe for concurrent use and return promptly
// when ctx is done. They return the errors of package oci: ErrNotFound when the content does not exist, and
// ErrUnavailable when that could not be determined. They report slow work to the progress.Meter of ctx, so that ctx
// does not time out.
type Registry interface {
	// Allow authorizes requests for upstream repositories. The other methods are called only after it has returned nil.
	// They may still reject the caller in ctx with the same errors.
	Authorizer
	// Manifest returns the manifest identified by ref in repo. accept lists the media types that the client accepts, in
	// request order and without parameters; nil, or "*/*" among them, means any. It helps to resolve a tag, but the
	// result may have a different type. With headOnly, Raw may be nil.
	Manifest(
		ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
	) (mirror.Manifest, error)
	// Blob opens a blob in repo. If ranged is true, fetching must be deferred until Ready specifies the ranges. ctx
	// remains valid until the Blob is closed.
	Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (mirror.Blob, error)
	// StatBlob returns a blob's size in bytes. It fetches the blob only if the size cannot otherwise be determined.
	StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	// Tags returns up to n tags after last, in the upstream's order. If n is 0, the upstream's default applies.
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (mirror.Page, error)
	// Referrers returns an index of the manifests in repo whose subject is d. artifactType selects one type; "" means
	// all.
	Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) (mirror.Page, error)
}
