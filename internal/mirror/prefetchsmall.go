package mirror

import (
	"context"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer"
)

const (
	// smallLayerWindow is how many layers ahead startSmall looks for small layers.
	smallLayerWindow = 16
	// maxSmallBytes limits the total size of in-flight small prefetches per upstream, so that they cannot saturate a
	// slow link.
	maxSmallBytes = 512 << 10
	// smallRetryDelay is the minimum time between two prefetches of a small layer. Without it, every retry by an engine
	// would multiply the requests to a failing upstream (P17).
	smallRetryDelay = time.Minute
)

// startSmall prefetches the small layers among the first smallLayerWindow upcoming layers. Round trips dominate their
// download time, so prefetching helps even if the upstream is slow.
func (p *prefetcher) startSmall(ctx context.Context, requested transfer.BlobRequest, next []listedBlob) {
	if p.names.failing.Has(requested.Repository.Upstream) {
		return
	}

	for _, layer := range next[:min(len(next), smallLayerWindow)] {
		isSmall := layer.Size > 0 && layer.Size <= p.cfg.SmallLayerMax
		if !isSmall || !p.engineNeeds(layer) || p.isStored(layer) {
			continue
		}

		k := record.BlobKey(requested.Repository, layer.Digest)
		if !p.small.reserve(k, layer.Size) {
			continue
		}

		p.fetches.start(ctx, "small "+k.String(), func(ctx context.Context) {
			defer p.small.release(k)
			p.fetch(ctx, requested, layer)
		})
	}
}

// A smallBudget enforces maxSmallBytes and smallRetryDelay. It is safe for concurrent use.
type smallBudget struct {
	mu       sync.Mutex
	running  map[cacheKey]int64 // layer sizes in bytes
	finished *recent.Set[cacheKey]
}

func newSmallBudget() *smallBudget {
	return &smallBudget{running: map[cacheKey]int64{}, finished: recent.NewSet[cacheKey](smallRetryDelay)}
}

// reserve reports whether the layer k may be prefetched now. If so, the caller must call release afterwards.
func (b *smallBudget) reserve(k cacheKey, sizeBytes int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()

	if _, isRunning := b.running[k]; isRunning || b.finished.Has(k) {
		return false
	}

	total := sizeBytes
	for other, size := range b.running {
		if other.Repo.Upstream == k.Repo.Upstream {
			total += size
		}
	}
	if total > maxSmallBytes {
		return false
	}

	b.running[k] = sizeBytes
	return true
}

func (b *smallBudget) release(k cacheKey) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.running, k)
	b.finished.Add(k)
}
