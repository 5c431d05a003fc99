package mirror

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer"
)

const (
	// layersAhead is the number of large layers to prefetch after the requested layer. An engine downloads three layers
	// concurrently, so a pull has up to ten in flight. The limit also bounds the work wasted by a cancelled pull.
	layersAhead = 7
	// slowBackoff is how long prefetching of large layers is suspended after an upstream exceeds Config.SlowPiece.
	slowBackoff = time.Minute
	// maxServed limits the size of prefetcher.engineHas.
	maxServed = 65_536
	// maxPrefetches limits concurrent prefetches. Additional layers are fetched on demand.
	maxPrefetches = 256
)

// A prefetcher fetches an image's layers before the client requests them. Container engines fetch only three layers at
// a time, which underuses the network. When a client requests a layer, the prefetcher starts downloading the following
// layers in the manifest. It skips earlier layers, because engines pull in order and already have them.
//
// Prefetching a large layer helps only while the network is idle. On a slow link, it would delay the layers that
// clients are waiting for, so it also stops when a pull is cancelled (see beginResponse). Small layers have their own
// rules; see startSmall and ADR 47.
type prefetcher struct {
	cfg    Config
	store  *blobstore.Store
	swarms Swarms
	names  *resolver
	served *servedManifests
	log    *slog.Logger

	engineHas *lru.Cache[oci.Digest, struct{}] // blobs that this host's container engine has received
	delivered *recent.Set[oci.Digest]          // blobs recently streamed to a client while being downloaded
	slow      *recent.Set[string]              // upstreams that were recently slow
	slots     chan struct{}                    // semaphore for maxPrefetches
	small     *smallBudget
	responses openResponses
	fetches   sharedRequests // prefetches time out after timing.Prefetch, but a download continues if a client joins
}

func newPrefetcher(names *resolver, swarms Swarms) *prefetcher {
	return &prefetcher{
		cfg:       names.cfg,
		store:     names.store,
		swarms:    swarms,
		names:     names,
		served:    names.served,
		log:       names.log,
		engineHas: lru.New[oci.Digest, struct{}](maxServed, 0),
		delivered: recent.NewSet[oci.Digest](servedTTL),
		slow:      recent.NewSet[string](slowBackoff),
		slots:     make(chan struct{}, maxPrefetches),
		small:     newSmallBudget(),
		responses: openResponses{byRepo: map[oci.Repository]responseCount{}},
		fetches:   sharedRequests{timeout: timing.Prefetch},
	}
}

// onRequest is called when a client requests a blob without a range. If the image's config was just downloaded, the
// source is probably healthy, so onRequest starts prefetching the next small layers without waiting for the blob's
// first piece. It does not block.
func (p *prefetcher) onRequest(ctx context.Context, requested transfer.BlobRequest) {
	next, config := p.layersAfter(requested.Repository, requested.Digest)
	if p.isEnabled() && p.delivered.Has(config) {
		p.startSmall(ctx, requested, next)
	}
}

// onFirstPiece starts prefetching an image's next layers once the requested blob's first piece is available. waited is
// how long that piece took to arrive. It prefetches nothing if the client has left. onFirstPiece does not block.
func (p *prefetcher) onFirstPiece(ctx context.Context, requested transfer.BlobRequest, waited time.Duration) {
	repo := requested.Repository
	if waited > p.cfg.SlowPiece {
		p.slow.Add(repo.Upstream)
	}
	if !p.isEnabled() || ctx.Err() != nil {
		return
	}

	next, _ := p.layersAfter(repo, requested.Digest)
	p.startSmall(ctx, requested, next)

	if p.slow.Has(repo.Upstream) {
		return
	}
	for _, layer := range p.largeLayers(next) {
		if !p.isStored(layer) {
			key := largeKeyPrefix(repo) + layer.Digest.String()
			p.fetches.start(ctx, key, func(ctx context.Context) { p.fetch(ctx, requested, layer) })
		}
	}
}

// isEnabled reports whether layers may be prefetched. Prefetching is disabled until the node has joined the ring, to
// avoid downloading blobs that other nodes already have.
func (p *prefetcher) isEnabled() bool { return p.cfg.Prefetch && p.names.ring.isOpen() }

// layersAfter returns the layers that follow d in the most recently served manifest that lists it, along with that
// manifest's config digest. It returns nothing if d is a config, because clients also request configs without pulling
// layers.
func (p *prefetcher) layersAfter(repo oci.Repository, d oci.Digest) (next []listedBlob, config oci.Digest) {
	list, _ := p.served.recent.Get(repo)
	for _, one := range slices.Backward(list) {
		if i := one.indexOf(d); i >= 0 && !one.isIndex && d != one.config {
			return one.listed[i+1:], one.config
		}
	}
	return nil, oci.Digest{}
}

// largeLayers selects up to layersAhead large layers that the engine still needs.
func (p *prefetcher) largeLayers(next []listedBlob) []listedBlob {
	layers := slices.DeleteFunc(slices.Clone(next), func(layer listedBlob) bool {
		return !p.engineNeeds(layer) || layer.Size <= p.cfg.SmallLayerMax
	})
	return layers[:min(len(layers), layersAhead)]
}

func (p *prefetcher) engineNeeds(layer listedBlob) bool {
	_, has := p.engineHas.Get(layer.Digest)
	return !has && !layer.External
}

func (p *prefetcher) isStored(layer listedBlob) bool {
	_, err := p.store.Stat(layer.Digest)
	return err == nil
}

// fetch downloads a layer and logs any failure. It uses the same repository and permissions as the client's request.
func (p *prefetcher) fetch(ctx context.Context, requested transfer.BlobRequest, layer listedBlob) {
	want := requested
	want.Digest = layer.Digest
	want.Size = layer.Size
	want.Prefetch = true
	want.LikelyPrivate = p.served.isLikelyPrivate(want.Repository, want.Digest)
	want.ListedIn = p.names.upstreams.listings.listedIn(record.BlobKey(want.Repository, want.Digest))
	if err := p.fetchLayer(ctx, want); err != nil {
		p.log.Debug("cannot prefetch a layer", slog.String("digest", layer.Digest.String()), slog.Any("error", err))
	}
}

// fetchLayer downloads a layer and blocks until it is stored. It does nothing if maxPrefetches downloads are already
// running, and returns an error if the layer is blocked.
func (p *prefetcher) fetchLayer(ctx context.Context, layer transfer.BlobRequest) error {
	if err := p.names.policy.CheckBlocked(layer.Repository, layer.Digest); err != nil {
		return err
	}

	select {
	case p.slots <- struct{}{}:
		defer func() { <-p.slots }()
	default:
		return nil
	}

	// The lookup records whether the layer is private. Without that record, another upstream could expose the stored
	// layer by claiming to have it (P6; see isWeakClaim).
	if !layer.Anonymous && !p.cfg.IsHosted(layer.Repository) {
		if _, err := p.names.lookUp(ctx, record.BlobKey(layer.Repository, layer.Digest), withCredentials); err != nil {
			return err
		}
	}

	h, err := p.swarms.Get(layer)
	if err != nil {
		return err
	}
	defer func() { _ = h.Close() }()
	return h.Stored(ctx)
}

// recordReceived records that this host's container engine is receiving the blob d. The engine will not request d
// again, so later prefetches skip it.
func (p *prefetcher) recordReceived(d oci.Digest) {
	p.engineHas.Set(d, struct{}{})
	p.delivered.Add(d)
}

func (p *prefetcher) stop() { p.fetches.stop() }
