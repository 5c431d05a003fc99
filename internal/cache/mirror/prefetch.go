package mirror

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/cache/farm/timing"

	"github.com/pullonce/pullonce/internal/cache/blobstore"
	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer"
)

const (
	// layersAhead is how many layers are fetched after the one that a client has requested. With the three that an
	// engine reads at once, a pull then has ten downloads. It also bounds what a cancelled pull wastes.
	layersAhead = 7
	// slowPause is how long nothing is prefetched from an upstream after a slow layer.
	slowPause = time.Minute
	// maxServed bounds the digests that are remembered as served to this host's container engine.
	maxServed = 65_536
	// maxPrefetches bounds the layers that are prefetched at the same time. Others are fetched when a client requests
	// them.
	maxPrefetches = 256
)

// A prefetcher fetches the layers of an image before the client requests them, because container engines fetch only
// three layers at a time, which leaves the network idle. When a client requests a layer of a manifest that it has
// recently received, the prefetcher joins the swarms of the next layers. It skips earlier
// layers because engines pull in order, starting after the layers that they already have.
//
// A prefetch helps only while the network is idle. On a slow network link, it would only delay the layers that clients
// are waiting for.
type prefetcher struct {
	cfg    Config
	store  *blobstore.Store
	swarms Swarms
	served *servedManifests
	ring   ringGate
	log    *slog.Logger

	engineHas *lru.Cache[oci.Digest, struct{}] // blobs that this host's container engine has received
	slow      *recent.Set[string]              // names of upstreams
	slots     chan struct{}                    // one element for each layer that is being prefetched
	fetches   sharedRequests                   // by digest
}

func newPrefetcher(
	cfg Config, store *blobstore.Store, swarms Swarms, served *servedManifests, ring ringGate, log *slog.Logger,
) *prefetcher {
	return &prefetcher{
		cfg: cfg, store: store, swarms: swarms, served: served, ring: ring, log: log,
		engineHas: lru.New[oci.Digest, struct{}](maxServed, 0),
		slow:      recent.NewSet[string](slowPause),
		slots:     make(chan struct{}, maxPrefetches),
		fetches:   sharedRequests{timeout: timing.Prefetch},
	}
}

// start begins to fetch the next layers of the image, after a client has waited for the first piece of the requested
// one. It does not block.
func (p *prefetcher) start(ctx context.Context, requested transfer.Want, waited time.Duration) {
	repo := requested.Repository
	if waited > p.cfg.SlowPiece {
		p.slow.Add(repo.Upstream)
	}
	if !p.cfg.Prefetch || p.slow.Has(repo.Upstream) {
		return
	}
	for _, layer := range p.nextLayers(repo, requested.Digest) {
		if _, err := p.store.Stat(layer.Digest); err != nil {
			p.fetch(ctx, transfer.Want{
				Repository: repo, Digest: layer.Digest, Size: layer.Size, Ahead: true, Anonymous: requested.Anonymous,
			})
		}
	}
}

// nextLayers returns up to layersAhead layers that follow d in the latest manifest of repo with that layer. It leaves
// out those that are small, or that the engine has. It returns none for a config: clients that never read whole layers
// request the config too.
func (p *prefetcher) nextLayers(repo oci.Repository, d oci.Digest) []namedBlob {
	list, _ := p.served.recent.Get(repo)
	for _, one := range slices.Backward(list) {
		i := one.indexOf(d)
		if i < 0 || one.isIndex || d == one.config {
			continue
		}
		layers := slices.DeleteFunc(slices.Clone(one.named[i+1:]), func(layer namedBlob) bool {
			_, has := p.engineHas.Get(layer.Digest)
			return has || layer.External || layer.Size <= p.cfg.PrefetchMin
		})
		return layers[:min(len(layers), layersAhead)]
	}
	return nil
}

// fetch starts to fetch a layer in the background. It does nothing until this node knows the ring, because it would
// read blobs from the upstream that other nodes have. The fetch is cancelled after timing.Prefetch if no client has
// joined it.
func (p *prefetcher) fetch(ctx context.Context, layer transfer.Want) {
	if !p.ring.isOpen() {
		return
	}
	key := layer.Repository.String() + "@" + layer.Digest.String()
	p.fetches.start(ctx, key, func(ctx context.Context) {
		if err := p.fetchLayer(ctx, layer); err != nil {
			p.log.Debug("cannot prefetch a layer", slog.String("digest", layer.Digest.String()), slog.Any("error", err))
		}
	})
}

// fetchLayer blocks until a layer is on this node. It skips the layer when maxPrefetches others are being fetched.
func (p *prefetcher) fetchLayer(ctx context.Context, layer transfer.Want) error {
	select {
	case p.slots <- struct{}{}:
		defer func() { <-p.slots }()
	default:
		return nil
	}
	h, err := p.swarms.Get(layer)
	if err != nil {
		return err
	}
	defer func() { _ = h.Close() }()
	return h.Stored(ctx)
}

// noteReceived records that this host's container engine is receiving the blob d. Because the engine will not request
// it again, it is not prefetched for another image.
func (p *prefetcher) noteReceived(d oci.Digest) { p.engineHas.Set(d, struct{}{}) }

// stop cancels all prefetches and blocks until they have ended.
func (p *prefetcher) stop() { p.fetches.stop() }
