package hosted

import (
	"context"

	"github.com/pullonce/pullonce/catalog"
	"github.com/pullonce/pullonce/oci"
)

// DeleteTag removes a tag from repo. Its manifest stays and can still be pulled by digest. The recovery notes on the
// nodes are corrected later, in the background. DeleteTag fails with oci.ErrNotFound when repo has no such tag,
// with an *access.DeniedError when it is pinned, and with catalog.ErrNoQuorum.
func (r *Registry) DeleteTag(ctx context.Context, repo oci.Repository, tag string) error {
	old, found, err := r.catalog.Tag(ctx, repo.Path, tag, false)
	if err != nil {
		return err
	}
	result, err := r.apply(ctx, catalog.DeleteTag{Repository: repo.Path, Tag: tag})
	if err != nil || !found {
		return err
	}
	r.queueRemoval(repo, old.Digest, catalog.NoteEntry{Tags: []catalog.NoteTag{{Name: tag, Index: result.Index, Gone: true}}})
	return nil
}

// DeleteManifest removes manifest d and its tags from repo. The blobs that it lists stay until they are collected. It
// fails with oci.ErrNotFound when repo does not have d, with an *access.DeniedError when a pinned
// image needs d, and with catalog.ErrNoQuorum.
func (r *Registry) DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := r.writable(ctx); err != nil { // else the leader may carry out the deletion after the client got an error
		return err
	}
	result, err := r.apply(ctx, catalog.DeleteManifest{Repository: repo.Path, Digest: d})
	if err != nil {
		return err
	}
	r.queueRemoval(repo, d, catalog.NoteEntry{Index: result.Index, Gone: true})
	r.links.Remove(repo, d)
	return nil
}

// DeleteBlob removes the link of blob d from repo, even while a manifest of repo lists d. The bytes stay until they are
// collected. It fails with oci.ErrNotFound when repo does not have d, with an *access.DeniedError when a pinned
// image needs d, and with catalog.ErrNoQuorum.
func (r *Registry) DeleteBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := r.writable(ctx); err != nil { // else the leader may carry out the deletion after the client got an error
		return err
	}
	if _, err := r.apply(ctx, catalog.UnlinkBlob{Repository: repo.Path, Digest: d}); err != nil {
		return err
	}
	r.links.Remove(repo, d)
	return nil
}
