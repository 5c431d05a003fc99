package hosted

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Collection reports what a garbage collection removed, or would remove.
type Collection struct {
	// RepoLinks lists the unused repository links that were removed.
	RepoLinks []catalog.UnusedRepoLink
	// Servers holds each server's result or error.
	Servers []replicas.Collected
}

// Collect removes hosted content that no manifest references. It first removes unused repository links and expired
// deletions from the catalog, and then has all servers delete unlinked blobs. Content pushed or used within
// Config.Grace is retained to protect pushes in progress. If dryRun is true, Collect only reports what it would remove.
//
// On error, the result lists the repository links removed so far. Errors from individual servers appear only in the
// result.
func (r *Registry) Collect(ctx context.Context, dryRun bool) (Collection, error) {
	if !r.cfg.Server {
		return Collection{}, fmt.Errorf("%w: agents cannot run garbage collection: run the command on a server",
			oci.ErrDenied)
	}
	return r.collect(ctx, dryRun, r.catalog.Status().Catalog)
}

// collect implements Collect. It deletes no blobs if the catalog's ID no longer matches id.
func (r *Registry) collect(ctx context.Context, dryRun bool, id string) (Collection, error) {
	var out Collection
	unused, err := r.unusedRepoLinks(ctx)
	if err != nil {
		return out, err
	}

	for _, l := range unused {
		if !dryRun {
			removed, err := r.removeUnused(ctx, l)
			if err != nil {
				return out, err
			}
			if !removed {
				continue
			}
		}
		out.RepoLinks = append(out.RepoLinks, l)
	}

	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return out, err
	}
	if r.catalog.Status().Catalog != id {
		return out, replicas.ErrCatalogReplaced
	}

	var unlinked []oci.Digest
	if expired, released := r.expiredDeletions(v); dryRun {
		unlinked = wouldRelease(v, withoutOtherRepoLinks(unused), released)
	} else if err := r.applyAll(ctx, expired); err != nil {
		return out, err
	}
	out.Servers = r.replicas.Collect(ctx, dryRun, unlinked)
	return out, nil
}

// unusedRepoLinks returns the repository links that are older than Config.Grace and not used by any manifest in their
// repository.
func (r *Registry) unusedRepoLinks(ctx context.Context) ([]catalog.UnusedRepoLink, error) {
	now, err := r.catalog.Now(ctx)
	if err != nil {
		return nil, err
	}

	before := now.Add(-r.cfg.Grace)
	var all []catalog.UnusedRepoLink
	for after := (&catalog.RepoLinkCursor{}); after != nil; {
		page, next, err := r.catalog.Unused(ctx, before, *after, catalogPage)
		if err != nil {
			return nil, err
		}
		all = append(all, page...)
		after = next
	}

	return all, nil
}

// removeUnused removes l from the catalog and reports whether it did. It skips the link if it has changed or a manifest
// now uses the blob.
func (r *Registry) removeUnused(ctx context.Context, l catalog.UnusedRepoLink) (bool, error) {
	_, err := r.apply(ctx,
		catalog.RemoveRepoLink{Repository: l.Repository, Digest: l.Digest, IfUnused: true, IfIndex: l.Index})
	if errors.Is(err, catalog.ErrInUse) || errors.Is(err, catalog.ErrChanged) || errors.Is(err, oci.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// wouldRelease returns the blobs that the catalog would no longer retain, given those that would lose their last link
// and those that would lose their last deletion.
func wouldRelease(v catalog.View, unlinked []oci.Digest, released map[oci.Digest]int64) (blobs []oci.Digest) {
	for _, d := range unlinked {
		if _, isReleased := released[d]; isReleased || !v.Keeps(d) {
			blobs = append(blobs, d)
		}
	}
	for d := range released {
		if !v.Holds(d) {
			blobs = append(blobs, d)
		}
	}
	return blobs
}

// withoutOtherRepoLinks returns the blobs that would have no repository link left if the given links were removed.
func withoutOtherRepoLinks(unused []catalog.UnusedRepoLink) []oci.Digest {
	left := make(map[oci.Digest]int)
	var out []oci.Digest
	for _, l := range unused {
		if _, seen := left[l.Digest]; !seen {
			left[l.Digest] = l.Names
		}
		if left[l.Digest]--; left[l.Digest] == 0 {
			out = append(out, l.Digest)
		}
	}
	return out
}
