package mirror

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// maxPublicAge is how long a manifest is assumed to remain public after a successful anonymous request. During this
// time, it can be downloaded with the farm's credentials without another check.
const maxPublicAge = time.Minute

// fetchManifest returns a manifest's repository link and body. Upstreams rate-limit manifest downloads, so it reuses a
// copy from the farm if possible (P1). It downloads the manifest anyway if the link needs verification.
func (n *resolver) fetchManifest(ctx context.Context, k cacheKey, r requestAuth) (entry, error) {
	raw, held := n.findManifest(ctx, k.Ref.Digest, false)
	private := record.NewFound(record.Content{}, record.Access{Private: true}, time.Now())
	if held && n.needsVerification(ctx, k, private) {
		n.metrics.proofs.Inc()
		held = false
	}

	repoLink, known := n.cache.Get(k)
	mayBeCopy := repoLink.IsExpired() && !repoLink.IsStale()
	if held && (!known || mayBeCopy) { // another server may have cached the link
		repoLink, known = n.latest(ctx, k, r)
	}

	isFresh := known && n.permits(r, k.Repo, repoLink) && n.isFresh(k, repoLink)
	if held && isFresh {
		repoLink.Body = raw
		return repoLink, nil
	}

	knownPublic := isFresh && repoLink.IsPublic() && time.Since(repoLink.At()) < maxPublicAge
	var farmErr error // error from downloading a public manifest with the farm's credentials
	e, err := n.upstreams.tryIdentities(ctx, k, r, func(who identity, c *upstream.Client) (record.Content, error) {
		if held {
			e, err := headManifest(ctx, c, k)
			e.Digest = k.Ref.Digest
			e.Body = raw
			return e, err
		}

		if isFarm := !who.anonymous && who.client == ""; isFarm && isRateLimited(farmErr) {
			return record.Content{}, farmErr
		}

		farm := c.As(upstream.Farm())
		if !who.anonymous || !farm.HasCredentials(k.Repo.Path) {
			return n.getManifest(ctx, c, k)
		}

		// The farm's credentials have a higher rate limit. Use them once the manifest is known to be public.
		if !knownPublic {
			if _, err := headManifest(ctx, c, k); err != nil {
				return record.Content{}, err
			}
		}

		e, err := n.getManifest(ctx, farm, k)
		farmErr = err
		// If the farm's credentials failed, retry anonymously.
		if credentialMayHelp(err) || errors.Is(err, upstream.ErrFarmCredentials) {
			return n.getManifest(ctx, c, k)
		}
		return e, err
	})

	if knownPublic { // keep the old time and stamp, because anonymous access may not have been rechecked
		e = e.AsOf(repoLink)
	}
	return e, err
}

// headManifest resolves a tag or manifest digest at the upstream. The Body is set only if resolving required a
// GET request.
func headManifest(ctx context.Context, c *upstream.Client, k cacheKey) (record.Content, error) {
	d, raw, err := c.Resolve(ctx, k.Repo.Path, k.Ref.String(), record.AcceptTypes(k.Class))
	return record.Content{Digest: d.Digest, MediaType: d.MediaType, Size: d.Size, Body: raw}, err
}

// getManifest downloads the manifest k. The upstream counts this as a pull, so it needs no report for a while.
func (n *resolver) getManifest(ctx context.Context, c *upstream.Client, k cacheKey) (record.Content, error) {
	mediaType, raw, d, err := c.Manifest(ctx, k.Repo.Path, k.Ref.String(), oci.ManifestTypes())
	if err == nil {
		n.downloads.Set(k, struct{}{})
	}
	return record.Content{Digest: d, MediaType: mediaType, Size: int64(len(raw)), Body: raw}, err
}

// findManifest returns the manifest d from this node's disk or from another node, regardless of repository. If
// everywhere is true, it may query all nodes.
func (n *resolver) findManifest(ctx context.Context, d oci.Digest, everywhere bool) ([]byte, bool) {
	if _, raw, err := n.store.Manifest(d); err == nil {
		return raw, true
	}
	return n.owners.FetchManifest(ctx, d, everywhere)
}

// withStoredBody returns e with its Body loaded from disk, if k identifies a manifest by digest. The boolean result is
// false if that manifest cannot be read. For any other kind of key, such as a tag, the result is e unchanged and true.
func (n *resolver) withStoredBody(k cacheKey, e entry) (entry, bool) {
	if k.Kind != tracker.GetManifest {
		return e, true
	}
	_, raw, err := n.store.Manifest(k.Ref.Digest)
	e.Body = raw
	return e, err == nil
}

// manifestTypeOf returns the media type under which to store a manifest. It relies on the content instead of trusting
// the upstream: the manifest is stored only once, so a wrong type could affect hosted repositories that serve it too.
func manifestTypeOf(raw []byte) string {
	return cmp.Or(oci.DetectManifestType(raw), oci.MediaTypeOCIManifest)
}

// storeManifest stores the manifest d of repo and announces it to the digest's owner. A manifest that is already stored
// keeps its media type. Disk errors are only logged, because the manifest can still be served.
func (n *resolver) storeManifest(repo oci.Repository, d oci.Digest, mediaType string, raw []byte) {
	info, _ := n.store.Stat(d)
	if info.MediaType != "" && n.store.HasRepoLink(repo, d) {
		return
	}

	// The store records the repository only so that operators can list the image. That record does not grant access.
	origin := blobstore.Origin{Repository: repo, MediaType: cmp.Or(info.MediaType, mediaType)}
	if err := n.store.PutManifest(d, raw, origin); err != nil {
		n.log.Warn("cannot store a manifest", slog.String("digest", d.String()), slog.Any("error", err))
		return
	}

	n.owners.BlobChanged(d)
}
