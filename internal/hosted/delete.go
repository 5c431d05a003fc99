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

// delete applies a deletion. It returns oci.ErrNotFound when there is nothing to delete, and an *auth.DeniedError when
// a pinned image needs it.
func (r *Registry) delete(ctx context.Context, action catalog.Action) error {
	if err := r.writable(ctx); err != nil { // otherwise the leader may apply the deletion after the client got an error
		return err
	}
	_, err := r.apply(ctx, action)
	return err
}
