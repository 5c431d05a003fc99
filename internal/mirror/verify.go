package mirror

import (
	"context"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// catalogWait limits how long an upstream pull waits for servers to report whether a digest is hosted or private.
	// Upstream pulls must succeed even if no server responds (P3).
	catalogWait = time.Second
	// verifyTimeout limits the download in verify. The download continues after clients disconnect, because otherwise a
	// large layer might never be verified.
	verifyTimeout = time.Hour
	// minDistinctiveSize is the minimum blob size, in bytes, at which a matching size is evidence that an upstream has
	// the blob. A smaller size could match a generic HTML page by chance.
	minDistinctiveSize = 1 << 20
)

// needsVerification reports whether the content must be downloaded and verified before the upstream's response e is
// accepted as the repository link k.
//
// Without this check, an upstream could expose hosted content by claiming to have its digest. Similarly, a proxy that
// returns 200 for every request could expose a private layer (P6).
func (n *resolver) needsVerification(ctx context.Context, k cacheKey, e entry) bool {
	exposesNothing := func(known entry) bool {
		return n.upstreams.isOpen(k.Repo, known) || !n.upstreams.isOpen(k.Repo, e)
	}

	if known, _ := n.cache.Get(k); known.HasContent() && exposesNothing(known) {
		return false
	}
	mayExposeHosted := n.isHostedContent(ctx, k.Ref.Digest) && !n.matchesImport(ctx, k, e)
	if !mayExposeHosted && !n.isWeakClaim(ctx, k, e) {
		return false
	}

	known, ok := n.latest(ctx, k, withCredentials)
	return !ok || !exposesNothing(known)
}

// matchesImport reports whether the response e has the size of a large blob that was imported into k's repository. Any
// client can already read that blob there, and downloading it would defeat the purpose of the import.
func (n *resolver) matchesImport(ctx context.Context, k cacheKey, e entry) bool {
	if k.Kind != tracker.StatBlob || e.Size < minDistinctiveSize || !n.policy.HasImports(ctx, k.Repo, false) {
		return false
	}

	waiting, cancel := context.WithTimeout(ctx, catalogWait)
	defer cancel()
	size, err := n.hosted.ResolveBlob(waiting, oci.ImportRepository(n.cfg.HostedPrefix, k.Repo), k.Ref.Digest)
	return err == nil && size == e.Size
}

// isWeakClaim reports whether the response e is insufficient evidence that the upstream has the blob k. This is the
// case if the blob is private in any repository and e.Size is wrong or below minDistinctiveSize.
func (n *resolver) isWeakClaim(ctx context.Context, k cacheKey, e entry) bool {
	if k.Kind != tracker.StatBlob {
		return false
	}
	waiting, cancel := context.WithTimeout(ctx, catalogWait)
	defer cancel()
	private, isPrivate := n.latest(waiting, record.PrivateBlobKey(k.Ref.Digest), withCredentials)
	return isPrivate && (e.Size < minDistinctiveSize || e.Size != private.Size)
}

// wasConfirmed reports whether this node or any server has cached the repository link k. It does not contact the
// upstream.
func (n *resolver) wasConfirmed(ctx context.Context, k cacheKey) bool {
	_, ok := n.latest(ctx, k, withCredentials)
	return ok
}

// isHostedContent reports whether any hosted repository contains d. If no server responds, it relies on the local
// store.
func (n *resolver) isHostedContent(ctx context.Context, d oci.Digest) bool {
	if n.cfg.HostedPrefix == "" || n.hosted == nil {
		return false
	}

	info, _ := n.store.Stat(d)
	if info.Hosted || slices.ContainsFunc(n.store.RepoLinks(d), n.cfg.IsHosted) {
		return true
	}

	waiting, cancel := context.WithTimeout(ctx, catalogWait)
	defer cancel()
	held, _ := share(waiting, n.requests, "holds "+d.String(), func(ctx context.Context) (bool, error) {
		return n.hosted.Holds(ctx, d)
	})
	return held
}

// verify confirms the upstream's response e by downloading the content and comparing digests. It returns nil if the
// digests match or no verification is needed.
func (n *resolver) verify(ctx context.Context, k cacheKey, r requestAuth, e entry) error {
	if k.IsList() {
		return nil
	}

	repoLink := k
	if k.Kind == tracker.ResolveTag {
		repoLink = record.DigestKey(k.Repo, e.Digest)
	}
	if !n.needsVerification(ctx, repoLink, e) {
		return nil
	}

	_, err := share(ctx, &n.verifications, repoLink.String(), func(ctx context.Context) (entry, error) {
		n.metrics.proofs.Inc()
		verified, err := n.upstreams.tryIdentities(ctx, repoLink, r,
			func(_ identity, c *upstream.Client) (record.Content, error) {
				if repoLink.Kind == tracker.GetManifest {
					return n.getManifest(ctx, c, repoLink)
				}
				size, err := c.MeasureBlob(ctx, repoLink.Repo.Path, e.Digest, e.Size)
				return record.Content{Digest: e.Digest, Size: size}, err
			})
		if err == nil {
			n.cacheEntry(ctx, repoLink, verified)
		}
		return verified, err
	})
	return err
}
