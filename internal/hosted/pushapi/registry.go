package pushapi

import (
	"context"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Registry stores the hosted repositories; *hosted.Registry implements it and documents its errors. Its
// methods must be safe for concurrent use and return soon after ctx ends.
type Registry interface {
	// Prefix returns the upstream name that all hosted repositories have, such as "farm.internal".
	Prefix() string
	Uploader
	Writer
	Lister
}

// An Uploader receives blobs.
type Uploader interface {
	StartUpload(ctx context.Context, repo oci.Repository, algorithm string) (hosted.Upload, error)
	// OpenUpload opens an upload again. The Handler calls it only after it has closed that upload.
	OpenUpload(ctx context.Context, repo oci.Repository, id string) (hosted.Upload, error)
	// Mount adds a blob of repository from to repo and reports whether it could. The zero from stands for all
	// repositories; the Handler uses it only for clients that may read all of them.
	Mount(ctx context.Context, repo, from oci.Repository, d oci.Digest) (bool, error)
}

// A Writer changes what is in a repository.
type Writer interface {
	PutManifest(ctx context.Context, repo oci.Repository, m hosted.PushedManifest) error
	DeleteTag(ctx context.Context, repo oci.Repository, tag string) error
	DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error
	DeleteBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error
}

// A Lister returns sorted lists: at most n names after last, and whether others follow.
type Lister interface {
	Repositories(ctx context.Context, n int, last string) (paths []string, more bool, err error)
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (tags []string, more bool, err error)
	Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) ([]hosted.Referrer, error)
}
