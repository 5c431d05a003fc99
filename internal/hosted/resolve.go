package hosted

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// ResolveTag returns the digest that a tag in repo points to, or oci.ErrNotFound.
//
// While the catalog has no quorum, it returns the last digest known to a reachable server and sets stale. It returns
// catalog.ErrNoQuorum if that lookup fails or the outage has exceeded Config.StaleTagTTL.
func (r *Registry) ResolveTag(
	ctx context.Context, repo oci.Repository, name string,
) (d oci.Digest, stale bool, err error) {
	tag, found, err := r.catalog.Tag(ctx, repo.Path, name, false)
	if errors.Is(err, catalog.ErrNoQuorum) && r.StaleTagsLeft() > 0 {
		if tag, found, _ := r.catalog.Tag(ctx, repo.Path, name, true); found {
			return tag.Digest, true, nil
		}
	}

	if err == nil && !found {
		err = fmt.Errorf("tag %s of %s: %w", name, repo, oci.ErrNotFound)
	}
	return tag.Digest, false, err
}

// StaleTagsLeft returns how much longer tags can be resolved without a catalog quorum, or 0 if that period has expired.
func (r *Registry) StaleTagsLeft() time.Duration {
	return max(0, r.cfg.StaleTagTTL-time.Since(r.catalog.LeaderSeen()))
}

type caughtUpKey struct{}

// CaughtUp returns a context for an operation that began by waiting for this server's catalog replica to catch up. With
// it, ResolveManifest and ResolveBlob confirm the quorum only if the replica lacks the digest. They may therefore
// overlook a recent removal, but not one that was acknowledged before the operation began.
func CaughtUp(ctx context.Context) context.Context {
	return context.WithValue(ctx, caughtUpKey{}, true)
}

func isCaughtUp(ctx context.Context) bool { return ctx.Value(caughtUpKey{}) != nil }

// ResolveManifest returns the media type of manifest d in repo, or oci.ErrNotFound. Without a quorum it uses the last
// known state, as findRepoLink does. The media type is empty if d is known only from a cached repository link.
func (r *Registry) ResolveManifest(
	ctx context.Context, repo oci.Repository, d oci.Digest,
) (mediaType string, err error) {
	if isCaughtUp(ctx) {
		if m, found := r.catalog.Local().Manifest(repo.Path, d); found {
			return m.Descriptor.MediaType, nil
		}
	}

	m, err := r.catalog.Manifest(ctx, repo.Path, d, false)
	if errors.Is(err, catalog.ErrNoQuorum) {
		noQuorum := err
		if m, err = r.catalog.Manifest(ctx, repo.Path, d, true); err != nil {
			if _, found := r.findCachedLink(ctx, repo, d, errors.Is(err, oci.ErrNotFound)); found {
				return "", nil
			}
			err = noQuorum // the replica may be stale, so "not found" is inconclusive
		}
	}

	if errors.Is(err, oci.ErrNotFound) {
		r.repoLinks.Remove(repo, d)
	}
	if err != nil {
		return "", err
	}
	return m.Descriptor.MediaType, nil
}

// ResolveBlob returns the size of blob d in bytes, or oci.ErrNotFound if repo does not contain d. Without a quorum it
// uses the last known state, as findRepoLink does.
func (r *Registry) ResolveBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error) {
	if isCaughtUp(ctx) {
		if repoLink, found := r.catalog.Local().RepoLink(repo.Path, d); found {
			return repoLink.Size, nil
		}
	}

	repoLink, err := r.findRepoLink(ctx, repo, d)
	if err != nil {
		return 0, err
	}
	r.repoLinks.Add(repo, d, repoLink.Size)
	return repoLink.Size, nil
}

// Holds reports whether any hosted repository or deleted image has the blob or manifest d. It needs no quorum, and may
// miss the latest pushes. It returns catalog.ErrNoQuorum if no server responds.
func (r *Registry) Holds(ctx context.Context, d oci.Digest) (bool, error) {
	isHeld, isKept, err := r.catalog.Usage(ctx, d, true)
	return isHeld || isKept, err
}

// findCachedLink is like RepoLinks.Find, but ignores the caches if a reachable server knows that d was deleted.
func (r *Registry) findCachedLink(
	ctx context.Context, repo oci.Repository, d oci.Digest, hasServer bool,
) (size int64, found bool) {
	if hasServer {
		if _, isKept, _ := r.catalog.Usage(ctx, d, true); isKept {
			return 0, false
		}
	}
	return r.repoLinks.Find(ctx, repo, d)
}

// ConfirmLoss reports whether every known server confirms that it has no replica of the blob or manifest d. It returns
// false if in doubt, for example while a server is unavailable or the catalog has no quorum.
func (r *Registry) ConfirmLoss(ctx context.Context, d oci.Digest) bool {
	return r.replicas.ConfirmLoss(ctx, d)
}

// CheckImage returns oci.ErrNotFound if manifest d, or content that it references, is lost as for ConfirmLoss. It
// returns oci.ErrUnavailable if no live server has such content, but the loss is not certain. It may take a few
// seconds.
func (r *Registry) CheckImage(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	switch isUnavailable, isLost := r.replicas.CheckImage(ctx, repo.Path, d); {
	case isLost:
		return fmt.Errorf("image %s is lost: %w", d, oci.ErrNotFound)
	case isUnavailable:
		return oci.FarmError("no live server has all layers of " + d.String())
	}
	return nil
}

// CheckBlob returns oci.ErrNotFound if repo lists blob d, but no live server has an intact copy, so that a client
// uploads it again. It may read the blob for a few seconds, and must be called on a server.
func (r *Registry) CheckBlob(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	_, isListed, _ := r.catalog.RepoLink(ctx, repo.Path, d, true)
	if isListed && !r.replicas.HasCopy(ctx, d) {
		return fmt.Errorf("blob %s in %s has no intact replica: %w", d, repo, oci.ErrNotFound)
	}
	return nil
}

// StatBlob returns the size of blob d in bytes.
//
// A client that is pushing an image skips the upload if StatBlob succeeds, so the blob must survive until the manifest
// arrives. If the blob could soon be garbage collected, StatBlob restarts the grace period of its replicas and
// repository link. If too few replicas remain, it returns oci.ErrNotFound so that the client uploads the blob again.
func (r *Registry) StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error) {
	repoLink, err := r.findRepoLink(ctx, repo, d)
	if err != nil {
		return 0, err
	}

	mayBeCollected := !repoLink.Used && time.Since(repoLink.Since) >= r.cfg.Grace/2
	isAtRisk := mayBeCollected || r.replicas.IsLost(d)
	if !r.cfg.Server { // agents forward this request unless no server can accept a push
		return repoLink.Size, nil
	}
	r.replicas.Offer(repo.Path, d)
	if !isAtRisk {
		return repoLink.Size, nil
	}

	if err := r.replicas.Confirm(ctx, d); err != nil {
		return 0, fmt.Errorf("blob %s in %s has too few replicas left: %w", d, repo, oci.ErrNotFound)
	}
	if !mayBeCollected {
		return repoLink.Size, nil
	}

	// Renewing the link adds it to the catalog again, so check that it was not deleted in the meantime. Otherwise a
	// client with read-only access could undo the deletion with a HEAD request.
	if repoLink, err = r.findRepoLink(ctx, repo, d); err != nil {
		return 0, err
	}
	return repoLink.Size, r.addRepoLink(ctx, repo, d, repoLink.Size)
}

// findRepoLink returns the repository link for blob d in repo. If the catalog has no such link, findRepoLink evicts it
// from the local cache and returns oci.ErrNotFound.
//
// Without a quorum, it falls back to a stale catalog read and then to the nodes' link caches. If neither has the link,
// it returns catalog.ErrNoQuorum, because the link may still exist.
func (r *Registry) findRepoLink(ctx context.Context, repo oci.Repository, d oci.Digest) (catalog.RepoLink, error) {
	repoLink, found, err := r.catalog.RepoLink(ctx, repo.Path, d, false)
	if errors.Is(err, catalog.ErrNoQuorum) {
		noQuorum := err
		if repoLink, found, err = r.catalog.RepoLink(ctx, repo.Path, d, true); err != nil || !found {
			if size, cached := r.findCachedLink(ctx, repo, d, err == nil); cached && size >= 0 {
				return catalog.RepoLink{Size: size, Used: true}, nil
			}
			err = noQuorum // the replica may be stale, so "not found" is inconclusive
		}
	}

	if err != nil {
		return catalog.RepoLink{}, err
	}
	if !found {
		r.repoLinks.Remove(repo, d)
		return catalog.RepoLink{}, fmt.Errorf("blob %s in %s: %w", d, repo, oci.ErrNotFound)
	}
	return repoLink, nil
}
