package registryapi

import (
	"context"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// Registry reads content from upstream repositories. Its methods must be safe for concurrent use and return promptly
// when ctx is done. They return oci.ErrNotFound if the content does not exist, and oci.ErrUnavailable if its existence
// cannot be determined. Slow operations must report progress to the progress.Meter in ctx to avoid a timeout.
type Registry interface {
	// Allow authorizes requests for upstream repositories. The other methods are called only for authorized requests,
	// but may still return the same errors as Allow.
	Authorizer
	// Manifest returns the manifest identified by ref in repo. If headOnly is true, the result's Raw field may be nil.
	//
	// accept lists the media types that the client accepts, in request order and without parameters. A nil list or a
	// "*/*" entry accepts any type. The list is only a hint for resolving tags, so the result may have a different
	// type.
	Manifest(
		ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
	) (mirror.Manifest, error)
	// Blob opens a blob in repo. If ranged is true, the implementation must not start fetching until the caller passes
	// the ranges to the blob's Ready method. ctx remains valid until the blob is closed.
	Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (mirror.Blob, error)
	// StatBlob returns a blob's size in bytes. It fetches the blob only if the size cannot otherwise be determined.
	StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	// Tags returns up to n tags after last, in the upstream's order. If n is 0, the upstream's default applies.
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (mirror.Page, error)
	// Referrers returns an index of the manifests in repo whose subject is d. A non-empty artifactType filters the
	// results by type.
	Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) (mirror.Page, error)
}
