package hosted

import (
	"context"
	"errors"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// DeleteTag removes a tag from repo. The manifest can still be pulled by digest.
func (r *Registry) DeleteTag(ctx context.Context, repo oci.Repository, tag string) error {
	return r.delete(ctx, catalog.DeleteTag{Repository: repo.Path, Tag: tag})
}

// DeleteManifest removes manifest d and its tags from repo. It also unlinks the blobs that no other manifest uses.
func (r *Registry) DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := r.delete(ctx, catalog.DeleteManifest{Repository: repo.Path, Digest: d}); err != nil {
		return err
	}
	r.repoLinks.Remove(repo, d)
	return nil
}

// DeleteBlob unlinks blob d from repo, even if a manifest in repo references it. It also succeeds if d was unlinked
// together with a manifest, because clients go on to delete that manifest's blobs.
func (r *Registry) DeleteBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	err := r.delete(ctx, catalog.RemoveRepoLink{Repository: repo.Path, Digest: d})
	if errors.Is(err, oci.ErrNotFound) {
		if size, ok := r.unlinkedBlobs(ctx, repo)[d]; ok {
			err = r.applyAll(ctx, blobDeletion(repo.Path, d, size).settings())
		}
	}
	if err != nil {
		return err
	}
	r.repoLinks.Remove(repo, d)
	return nil
}

// unlinkedBlobs returns the sizes of the blobs that repo's deleted manifests keep, except for those that a client has
// deleted itself. It returns nil if the catalog cannot be read.
func (r *Registry) unlinkedBlobs(ctx context.Context, repo oci.Repository) map[oci.Digest]int64 {
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return nil
	}

	all := slices.DeleteFunc(readDeletions(v, state.DeletedKeys+repo.Path+"@"), func(d *deletion) bool {
		return d.Freed
	})
	blobs := sizes(all...)
	for _, d := range all {
		delete(blobs, d.digest)
	}
	return blobs
}

// delete submits a delete action to the catalog. It returns oci.ErrNotFound if the content does not exist, and an
// *auth.DeniedError if the content belongs to a pinned image.
func (r *Registry) delete(ctx context.Context, action catalog.Action) error {
	if err := r.writable(ctx); err != nil { // fail early, or the deletion could apply after we report an error
		return err
	}
	_, err := r.apply(ctx, catalog.WithEvent(action, r.deletionEvent(ctx, action)))
	return err
}
