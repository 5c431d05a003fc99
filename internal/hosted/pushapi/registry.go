package pushapi

import (
	"context"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Registry stores the hosted repositories; *hosted.Registry implements it and documents its errors. Its methods must
// be safe for concurrent use and return soon after ctx is done.
type Registry interface {
	// Prefix returns the upstream name shared by all hosted repositories, such as "farm.internal".
	Prefix() string
	Uploader
	Writer
	Lister
}

// An Uploader receives blobs.
type Uploader interface {
	StartUpload(ctx context.Context, repo oci.Repository, algorithm string) (hosted.Upload, error)
	// OpenUpload reopens an upload. The Handler always closes an upload before reopening it.
	OpenUpload(ctx context.Context, repo oci.Repository, id string) (hosted.Upload, error)
	// Mount links blob d from another repository into repo and reports whether it succeeded. If from is the zero value,
	// the blob may come from any repository. The Handler allows this only if the client can read all repositories.
	Mount(ctx context.Context, repo, from oci.Repository, d oci.Digest) (bool, error)
	// CheckBlob returns oci.ErrNotFound if a client must upload blob d although repo lists it.
	CheckBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error
}

// A Writer modifies repository content.
type Writer interface {
	CheckNesting(ctx context.Context, repo oci.Repository, m hosted.PushedManifest) error
	PutManifest(ctx context.Context, repo oci.Repository, m hosted.PushedManifest) error
	DeleteTag(ctx context.Context, repo oci.Repository, tag string) error
	DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error
	DeleteBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error
}

// A Lister lists repositories, tags and referrers. The paginated methods return up to n names that sort after last, and
// report whether there is another page.
type Lister interface {
	Repositories(ctx context.Context, n int, last string) (paths []string, more bool, err error)
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (tags []string, more bool, err error)
	Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) ([]hosted.Referrer, error)
	LastKnownReferrersIndex(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) ([]byte, error)
}
