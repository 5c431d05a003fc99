package ingest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/transfer/traffic"
)

const (
	// maxRetryAfter is the longest Retry-After delay that a download waits for. A longer delay indicates an exhausted
	// quota.
	maxRetryAfter = 30 * time.Second
	// maxThrottled is how long a download keeps retrying after status 429 while this node receives no data from the
	// upstream.
	maxThrottled = 45 * time.Second
	// clientRetryDelay is the delay before retrying after status 429 if a client is waiting. Prefetches use the longer
	// prefetchRetryDelay, so that client requests go first when the upstream has capacity again.
	clientRetryDelay, prefetchRetryDelay = 500 * time.Millisecond, 10 * time.Second
)

// An OpenFunc is like Upstream.Blob, but opens n bytes starting at offset off.
type OpenFunc func(ctx context.Context, a Access, d oci.Digest, off, n int64) (Body, error)

// Deps holds the dependencies of Upstreams.
type Deps struct {
	Upstream Upstream
	// Connections returns the maximum number of concurrent range requests per blob for a repository.
	Connections func(oci.Repository) int
	// Proxy returns a function that downloads through another node, or nil if this node has egress.
	Proxy   func() OpenFunc
	Buffers *piece.Buffers
	Traffic *traffic.Counters
}

// Upstreams coordinates a node's upstream downloads, for both swarms and pass-through requests.
type Upstreams struct {
	budget      int64    // bytes
	upstream    Upstream // use open instead of calling upstream.Blob directly
	connections func(oci.Repository) int
	proxy       func() OpenFunc
	buffers     *piece.Buffers
	traffic     *traffic.Counters
	log         *slog.Logger

	queue    *readQueue
	meters   progress.Table                // combined progress, by upstream name
	measured *lru.Cache[oci.Digest, int64] // verified blob sizes
	feeds    atomic.Int64                  // number of active downloads
	buffered atomic.Int64                  // bytes of pieces in memory
}

// New returns an Upstreams that buffers up to about budget bytes of pieces in memory.
func New(budget int64, deps Deps, log *slog.Logger) *Upstreams {
	return &Upstreams{
		budget:      budget,
		upstream:    deps.Upstream,
		connections: deps.Connections,
		proxy:       deps.Proxy,
		buffers:     deps.Buffers,
		traffic:     deps.Traffic,
		log:         log,
		queue:       newReadQueue(budget),
		measured:    lru.New[oci.Digest, int64](maxMeasured, timing.BanDuration),
	}
}

// Buffered returns the number of bytes downloaded but not yet stored.
func (u *Upstreams) Buffered() int64 { return u.buffered.Load() }

// Flow returns this node's download statistics for repo's upstream.
func (u *Upstreams) Flow(repo oci.Repository) Flow { return u.upstream.Flow(repo) }

// Reprioritize starts any queued downloads that have become eligible to run. Call it when a client starts waiting for a
// blob.
func (u *Upstreams) Reprioritize() { u.queue.admit() }

func (u *Upstreams) recycle(buf *[]byte) {
	u.buffered.Add(-int64(len(*buf)))
	u.buffers.Put(buf)
}

type upstreamBlob struct {
	access Access
	digest oci.Digest
	slot   *queueSlot // nil for pass-through requests
	noWait bool       // do not retry after status 429
}

// Open is like Upstream.Blob, but is intended for data that is passed through without being stored. It bypasses the
// download queue.
func (u *Upstreams) Open(ctx context.Context, a Access, d oci.Digest, off, n int64) (Body, error) {
	return u.open(ctx, upstreamBlob{access: a, digest: d}, exactRange(off, n))
}

// Measure downloads a blob to determine its size in bytes, and caches the result. inManifest is the size according to a
// manifest, or 0 if unknown.
func (u *Upstreams) Measure(ctx context.Context, a Access, d oci.Digest, inManifest int64) (int64, error) {
	return u.measure(ctx, upstreamBlob{access: a, digest: d}, inManifest)
}

// open is like Upstream.Blob, but downloads through another node if this node has no egress.
//
// It also retries after status 429. Many upstreams limit concurrent downloads, and a client must not get an error just
// because prefetches have reached that limit.
func (u *Upstreams) open(ctx context.Context, blob upstreamBlob, part Range) (Body, error) {
	r := blob.access
	d := blob.digest
	if proxy := u.proxy(); proxy != nil {
		return proxy(ctx, r, d, part.Offset, part.Length)
	}

	start := time.Now()
	meter := progress.From(ctx)
	body, err := u.upstream.Blob(ctx, r, d, part)
	retryAfter, ok := mayRetry(err)
	if !ok || blob.noWait {
		return body, err
	}

	defer meter.Open(maxThrottled + maxRetryAfter)()
	defer u.meters.Follow(meter, r.Repository.Upstream)()
	u.queue.setThrottled(blob.slot, true) // other downloads need not yield to this one while it waits
	defer u.queue.setThrottled(blob.slot, false)

	for ok {
		isStuck := time.Since(start) > maxThrottled && time.Since(meter.Report().LastProgress) > maxThrottled
		if isStuck || time.Since(start) > timing.Prefetch {
			break
		}

		if err := awaitRetry(ctx, blob.slot, retryAfter); err != nil {
			return Body{}, err
		}
		body, err = u.upstream.Blob(ctx, r, d, part)
		retryAfter, ok = mayRetry(err)
	}

	return body, err
}

// mayRetry reports whether err is a status 429 with an acceptable Retry-After delay, and returns that delay.
func mayRetry(err error) (time.Duration, bool) {
	limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
	if !ok {
		return 0, false
	}
	return limit.RetryAfter, limit.RetryAfter <= maxRetryAfter
}

// awaitRetry blocks until a blob may be requested again after status 429. slot may be nil.
func awaitRetry(ctx context.Context, slot *queueSlot, retryAfter time.Duration) error {
	start := time.Now()
	for pause := max(retryAfter, clientRetryDelay); ; pause = clientRetryDelay {
		if err := sleep.For(ctx, pause); err != nil {
			return err
		}
		if slot == nil || slot.wanted.Load() || time.Since(start) >= prefetchRetryDelay {
			return nil
		}
	}
}

func (u *Upstreams) measure(ctx context.Context, blob upstreamBlob, inManifest int64) (int64, error) {
	d := blob.digest
	if size, known := u.measured.Get(d); known {
		return size, nil
	}

	body, err := u.open(ctx, blob, exactRange(0, -1))
	if err != nil {
		return 0, fmt.Errorf("determine the size of %s: %w", d, err)
	}
	defer func() { _ = body.Close() }()

	size, err := d.Measure(body, inManifest)
	if err != nil {
		return 0, fmt.Errorf("determine the size of %s: %w", d, err)
	}

	u.measured.Set(d, size)
	u.log.Info("downloaded a blob to determine its actual size", slog.String("digest", d.String()),
		slog.Int64("bytes", size))
	return size, nil
}
