package mirror

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// touchInterval limits how often an image's blobs are marked as used.
	touchInterval = 10 * time.Second
	// maxTouchedChildren limits the number of child manifests marked as used along with an index.
	maxTouchedChildren = 128
	// linkDelay is how long linkImage waits before starting. In the meantime, the client's downloads confirm some
	// repository links, which saves lookups.
	linkDelay = time.Second
	// linkLookupInterval is the minimum interval between lookups of a skipped layer.
	linkLookupInterval = 10 * time.Minute
	// skippedTimeout limits the duration of the background work for one image.
	skippedTimeout = 5 * time.Minute
)

// skippedLayers tracks the layers that an engine skips during a pull because it already has them. Other engines may
// need these layers during an outage (P15), so they are kept cached and linked to the image's repository. This work
// runs in the background. A layer is downloaded only if it is small and needs verification.
type skippedLayers struct {
	names *resolver
	work  sharedRequests

	touched  *recent.Set[oci.Digest]     // manifests whose blobs were recently marked as used
	linked   *recent.Set[cacheKey]       // manifests recently passed to linkImage
	unlinked *lru.Cache[cacheKey, error] // failed link lookups; a nil error means that the link is unverified
}

func newSkippedLayers(names *resolver) *skippedLayers {
	return &skippedLayers{
		names:    names,
		work:     sharedRequests{timeout: skippedTimeout},
		touched:  recent.NewSet[oci.Digest](touchInterval),
		linked:   recent.NewSet[cacheKey](linkLookupInterval),
		unlinked: lru.New[cacheKey, error](maxRepositories, linkLookupInterval),
	}
}

// recordManifest marks an image's stored blobs as used when a client requests its manifest d. If the manifest embeds
// its config, this also counts as a request for the config, because an engine that has every layer sends no other.
func (s *skippedLayers) recordManifest(ctx context.Context, repo oci.Repository, d oci.Digest) {
	if s.needsTouch(d) {
		s.work.start(ctx, "touch "+d.String(), func(ctx context.Context) { s.touchImage(ctx, d) })
	}

	images, _ := s.names.served.recent.Get(repo)
	for _, image := range images {
		if image.digest == d && image.embedsConfig {
			s.recordBlob(ctx, repo, image.config)
		}
	}
}

func (s *skippedLayers) needsTouch(manifest oci.Digest) bool {
	if s.touched.Has(manifest) {
		return false
	}
	_, err := s.names.store.Stat(manifest)
	return err == nil
}

// touchImage marks the blobs of the manifest d as used. If d is an index, it does so for each child manifest. Nested
// indexes are ignored to limit the work that a client can trigger.
func (s *skippedLayers) touchImage(ctx context.Context, d oci.Digest) {
	children := s.touchManifest(d)
	for _, child := range children[:min(len(children), maxTouchedChildren)] {
		if ctx.Err() != nil {
			return
		}
		if s.needsTouch(child.Digest) {
			s.touchManifest(child.Digest)
		}
	}
}

func (s *skippedLayers) touchManifest(d oci.Digest) (children []oci.Descriptor) {
	s.touched.Add(d)

	mediaType, raw, err := s.names.store.Manifest(d)
	if err != nil {
		return nil
	}
	manifest, err := oci.ParseManifest(mediaType, raw)
	if err != nil {
		return nil
	}

	for _, blob := range manifest.Blobs() {
		s.names.store.Touch(blob.Digest)
	}
	return manifest.Manifests
}

// recordBlob is called when a client downloads the blob d. If d belongs to a public or shared image, recordBlob looks
// up the image's missing repository links in the background. It considers only the latest manifest that lists d.
// Otherwise, one base layer could trigger lookups for every manifest that a scanner has read.
func (s *skippedLayers) recordBlob(ctx context.Context, repo oci.Repository, d oci.Digest) {
	images, _ := s.names.served.recent.Get(repo)
	for _, image := range slices.Backward(images) {
		if !s.isPullOf(image, d) {
			continue
		}

		if k := record.DigestKey(repo, image.digest); image.open && !s.linked.Has(k) {
			s.linked.Add(k)
			s.work.start(ctx, "link "+k.String(), func(ctx context.Context) { s.linkImage(ctx, repo, image) })
		}
		return
	}
}

// isPullOf reports whether a request for the blob d indicates a pull of image. A config request may come from an
// inspection tool, or from an engine that already has every layer and will request nothing else. It therefore counts as
// a pull only if this node has all the layers.
func (s *skippedLayers) isPullOf(image recentManifest, d oci.Digest) bool {
	if d != image.config {
		return !image.isIndex && image.indexOf(d) >= 0
	}
	return !slices.ContainsFunc(image.listed, func(layer listedBlob) bool {
		_, err := s.names.store.Stat(layer.Digest)
		return err != nil && layer.Digest != d
	})
}

// linkImage looks up an image's missing repository links one at a time. It stops at the first failure.
func (s *skippedLayers) linkImage(ctx context.Context, repo oci.Repository, image recentManifest) {
	if sleep.For(ctx, linkDelay) != nil || s.names.ring.await(ctx) != nil {
		return
	}

	for _, blob := range image.listed {
		k := record.BlobKey(repo, blob.Digest)
		if _, isLinked := s.names.readable(k, withoutCredentials); isLinked || blob.External {
			continue
		}

		if err := s.queryOwner(ctx, k); err != nil {
			s.names.log.Debug(
				"the client skipped a layer, and this node cannot confirm that the layer is in the repository",
				slog.String("repository", repo.String()),
				slog.String("digest", blob.Digest.String()), slog.Any("error", err))
			return
		}
	}
}

// queryOwner gets the repository link k from the server that owns it, and caches it.
func (s *skippedLayers) queryOwner(ctx context.Context, k cacheKey) error {
	q := k.Query()
	q.Anonymous = true
	q.Background = true
	q.ListedIn = s.names.upstreams.listings.listedIn(k)

	reply, err := s.names.owners.QueryOwner(ctx, k.OwnerKey(), q,
		func(ctx context.Context, _ search.Attempt) (tracker.Response, error) {
			if !s.names.cfg.Server { // fail on an agent, whose cache would not help other nodes
				return tracker.Response{}, oci.FarmError("no server is responding")
			}
			return s.resolve(ctx, k, q.ListedIn)
		})

	if err == nil && reply.IsRemote && !reply.Digest.IsZero() {
		s.names.cacheEntry(ctx, k, record.FromPeer(k, reply, time.Now()))
	}
	return err
}

// resolve is the server side of queryOwner. It returns an empty response if the link is unverified. All upstream errors
// become oci.ErrNotFound, so that the request is not retried on another server.
func (s *skippedLayers) resolve(ctx context.Context, k cacheKey, listedIn oci.Digest) (tracker.Response, error) {
	r := requestAuth{skipRejectionCache: true, listedIn: listedIn}
	return share(ctx, s.names.requests, "skipped "+k.String(), func(ctx context.Context) (tracker.Response, error) {
		if e, ok := s.names.readable(k, withoutCredentials); ok {
			return e.ForPeer(), nil
		}
		if err, wasTried := s.unlinked.Get(k); wasTried {
			return tracker.Response{}, err
		}

		e, err := s.names.queryUpstream(ctx, k, r)
		if err != nil {
			err = fmt.Errorf("%w: %v", oci.ErrNotFound, err) //nolint:errorlint // the cause must have no effect
		}
		if err != nil || !s.mayLink(ctx, k, r, e) {
			s.unlinked.Set(k, err)
			return tracker.Response{}, err
		}

		return s.names.cacheEntry(ctx, k, e).ForPeer(), nil
	})
}

// mayLink reports whether the upstream's response e can be accepted as the repository link k. It verifies small layers
// if necessary. Large layers that need verification are rejected, to avoid a download that no client has requested.
func (s *skippedLayers) mayLink(ctx context.Context, k cacheKey, r requestAuth, e entry) bool {
	if e.Size < 0 || e.Size >= minDistinctiveSize {
		return !s.names.needsVerification(ctx, k, e)
	}
	return s.names.verify(ctx, k, r, e) == nil
}
