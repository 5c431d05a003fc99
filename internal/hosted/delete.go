package hosted

import (
	"context"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// DeleteTag removes a tag from repo. Its manifest stays and can still be pulled by digest. It corrects the recovery
// notes by writeNotes. DeleteTag fails with oci.ErrNotFound when repo has no such tag,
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
	r.writeNotes(ctx, tagRemoval(repo.Path, old.Digest, tag, result.Index))
	return nil
}

// tagRemoval returns an update which says that the command at index has deleted a tag of manifest d. Notes of the tag's earlier
// manifests may still have the tag, so a list without it is not enough.
func tagRemoval(repository string, d oci.Digest, tag string, index uint64) noteUpdate {
	return removal(repository, d, catalog.NoteEntry{Tags: []catalog.NoteTag{{Name: tag, Index: index, Gone: true}}})
}

// DeleteManifest removes manifest d and its tags from repo. The blobs that it lists stay until they are collected. It
// fails with oci.ErrNotFound when repo does not have d, with an *access.DeniedError when a pinned
// image needs d, and with catalog.ErrNoQuorum.
func (r *Registry) DeleteManifest(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	// A note with very many tags can time out, which must not prevent the deletion.
	before, _ := r.catalog.Notes(ctx, []oci.Digest{d}, false)
	if err := r.writable(ctx); err != nil { // else the leader may carry out the deletion after the client got an error
		return err
	}
	result, err := r.apply(ctx, catalog.DeleteManifest{Repository: repo.Path, Digest: d})
	if err != nil {
		return err
	}
	r.links.Remove(repo, d)
	gone := catalog.NoteEntry{Index: result.Index, Gone: true}
	for _, entry := range before[d] {
		for _, t := range entry.Tags {
			if entry.Repository == repo.Path { // not at result.Index: a push may have moved the tag before the deletion
				gone.Tags = append(gone.Tags, catalog.NoteTag{Name: t.Name, Index: t.Index + 1, Gone: true})
			}
		}
	}
	r.writeNotes(ctx, removal(repo.Path, d, gone))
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
