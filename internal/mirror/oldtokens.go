package mirror

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// movedTagGrace is how long a tag's outdated entry remains valid while its new digest is being confirmed. It counts
// from the first request, and is shorter than timing.StaleWait, after which clients would receive that entry.
const movedTagGrace = 3 * time.Second

// requestAnonymously calls send with the anonymous client c. If it succeeds, the result may be recorded as public.
// sent is the time that the caller records for the result.
//
// An upstream honors a token until it expires, even if the repository has since become private and received a
// confidential push. An old token can therefore confirm only content that is already known to be public (P6).
func (u *Upstreams) requestAnonymously(
	ctx context.Context, k cacheKey, r requestAuth, c *upstream.Client, sent time.Time,
	send func(*upstream.Client) (record.Content, error),
) (record.Content, error) {
	switch {
	case r.isUnrecorded, k.IsRepoLink() && u.isKnownPublic(k):
		return send(c)
	case !c.HasOldToken(k.Repo.Path):
		return send(c.WithNewToken())
	case k.IsRepoLink() && u.isListedIn(ctx, k, r.listedIn):
		return send(c)
	case k.IsRepoLink():
		return send(c.WithNewToken())
	}

	// Most tags and lists have not changed or do not exist, so try the old token first.
	seen, err := send(c)
	if err != nil || u.revealsNothing(k, seen) {
		return seen, err
	}

	// If the confirmation fails or is slow, the last known digest must not be served instead (ADR 43). The entry is not
	// invalidated in advance, because the entries of the tag's other client classes could then not follow it.
	invalidate := sync.OnceFunc(func() {
		if before, _ := u.cache.Get(k); k.Kind == tracker.ResolveTag && before.Digest != seen.Digest {
			u.cache.Set(k, record.NewWithdrawn(sent))
		}
	})
	grace := time.AfterFunc(movedTagGrace-time.Since(sent), invalidate)

	// This node may merely lack the entry for a digest that a server has already recorded as public (P15).
	e := seen
	if k.Kind != tracker.ResolveTag || !u.isPublicInFarm(ctx, record.DigestKey(k.Repo, seen.Digest)) {
		e, err = send(c.WithNewToken())
	}
	if isLate := !grace.Stop(); isLate || err != nil {
		invalidate() // also waits for the timer's call
	}
	return e, err
}

// revealsNothing reports whether the response e for the tag or list k contains only what is already public.
func (u *Upstreams) revealsNothing(k cacheKey, e record.Content) bool {
	if k.Kind == tracker.ResolveTag {
		return u.isKnownPublic(record.DigestKey(k.Repo, e.Digest))
	}
	if k.Kind == tracker.ListReferrers {
		if index, err := oci.ParseManifest("", e.Body); err == nil && len(index.Manifests) == 0 {
			return true
		}
	}

	before, _ := u.cache.Get(k)
	return u.wasPublic(k) && bytes.Equal(before.Body, e.Body)
}

// isKnownPublic reports whether the manifest or blob k is recorded as public, or is listed in a public manifest that
// this node has recently read. It grants no access: the upstream must still confirm the repository link.
func (u *Upstreams) isKnownPublic(k cacheKey) bool {
	_, isListed := u.listings.parts.Get(k)
	return isListed || u.wasPublic(k)
}

// isListedIn verifies a peer's claim that manifest, which may be zero, is public and lists the manifest or blob k.
func (u *Upstreams) isListedIn(ctx context.Context, k cacheKey, manifest oci.Digest) bool {
	if manifest.IsZero() {
		return false
	}
	u.learnListing(ctx, record.DigestKey(k.Repo, manifest))
	return u.isKnownPublic(k)
}

// learnListing records the parts of the manifest k, if it is public and the farm has it. The manifest's content may
// come from any node, because its digest is verified.
func (n *resolver) learnListing(ctx context.Context, k cacheKey) {
	_, _ = share(ctx, n.requests, "listing "+k.String(), func(ctx context.Context) (struct{}, error) {
		if !n.isPublicInFarm(ctx, k) {
			return struct{}{}, nil
		}

		waiting, cancel := context.WithTimeout(ctx, catalogWait)
		defer cancel()
		if body, ok := n.findManifest(waiting, k.Ref.Digest, true); ok {
			manifest := record.Content{Digest: k.Ref.Digest, Body: body}
			n.upstreams.listings.record(k.Repo, record.NewFound(manifest, record.Access{}, time.Now()))
		}
		return struct{}{}, nil
	})
}

// isPublicInFarm reports whether this node or any server has a public repository link k. It never relies on an agent's
// word (P12), and does not contact the upstream.
func (n *resolver) isPublicInFarm(ctx context.Context, k cacheKey) bool {
	if n.upstreams.wasPublic(k) {
		return true
	}

	waiting, cancel := context.WithTimeout(ctx, catalogWait)
	defer cancel()
	e, ok := n.latest(waiting, k, withoutCredentials)
	return ok && e.IsPublic()
}

const (
	// listingTTL is how long the parts of a public manifest are remembered. No token is used for longer.
	listingTTL = time.Hour
	// relistAfter is the minimum interval between parses of the same manifest.
	relistAfter = time.Minute
	// maxListedParts limits the number of remembered parts. A forgotten part only costs a token request.
	maxListedParts = 8192
)

// publicListings remembers the blobs and child manifests that public manifests list, so that a pull or warm-up job
// that has its manifest does not depend on the token service again (P16).
type publicListings struct {
	manifests *lru.Cache[cacheKey, struct{}]
	parts     *lru.Cache[cacheKey, oci.Digest] // the last manifest that listed each part
}

func newPublicListings() publicListings {
	return publicListings{
		manifests: lru.New[cacheKey, struct{}](maxRecentRepositories, relistAfter),
		parts:     lru.New[cacheKey, oci.Digest](maxListedParts, listingTTL),
	}
}

// listedIn returns the digest of a public manifest that lists the manifest or blob k, or zero if none is remembered.
func (l publicListings) listedIn(k cacheKey) oci.Digest {
	manifest, _ := l.parts.Get(k)
	return manifest
}

// record remembers the parts of the manifest in e.Body, unless e is private.
func (l publicListings) record(repo oci.Repository, e entry) {
	k := record.DigestKey(repo, e.Digest)
	if _, isRecorded := l.manifests.Get(k); isRecorded || !e.IsPublic() {
		return
	}

	manifest, err := oci.ParseManifest("", e.Body)
	if err != nil {
		return
	}

	for _, blob := range manifest.Blobs() {
		l.parts.Set(record.BlobKey(repo, blob.Digest), e.Digest)
	}
	for _, child := range manifest.Manifests {
		l.parts.Set(record.DigestKey(repo, child.Digest), e.Digest)
	}
	l.manifests.Set(k, struct{}{})
}
