package hosted

import (
	"context"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// DeleteTag removes a tag from repo. The manifest can still be pulled by digest.
func (r *Registry) DeleteTag(ctx context.Context, repo oci.Repository, tag string) error {
	return r.delete(ctx, catalog.DeleteTag{Repository: repo.Path, Tag: tag})
}

// DeleteManifest removes manifest d and its tags from repo. Its blobs remain until they are garbage collected.
func (r *Registry) DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := r.delete(ctx, catalog.DeleteManifest{Repository: repo.Path, Digest: d}); err != nil {
		return err
	}
	r.repoLinks.Remove(repo, d)
	return nil
}

// DeleteBlob unlinks blob d from repo, even if a manifest in repo references it. The data remains on disk until it is
// garbage collected.
func (r *Registry) DeleteBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := r.delete(ctx, catalog.RemoveRepoLink{Repository: repo.Path, Digest: d}); err != nil {
		return err
	}
	r.repoLinks.Remove(repo, d)
	return nil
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
