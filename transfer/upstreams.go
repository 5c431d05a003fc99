package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/cache/farm/member"
	"github.com/pullonce/pullonce/internal/cache/farm/peers"
	"github.com/pullonce/pullonce/internal/cache/farm/timing"
	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
)

const (
	// maxRetryAfter is the longest Retry-After that a download waits for. A longer one means that a quota is used up.
	maxRetryAfter = 30 * time.Second
	// maxThrottled is how long a download is retried after status 429 while no other download from its upstream makes
	// progress on this node.
	maxThrottled = 45 * time.Second
	// maxQueued is how long it is retried at most. All prefetches that it has waited for have ended by then.
	maxQueued = 3 * time.Minute
	// After status 429, a blob pauses for retryWanted when a client waits for it. Otherwise it pauses for retryAhead,
	// which leaves the upstream's next free connection to a client.
	retryWanted, retryAhead = 500 * time.Millisecond, 10 * time.Second
)

// upstreams is this node's way to the upstreams, for all swarms and pass-throughs.
type upstreams struct {
	*resources
	upstream    Upstream // only open may read from it
	connections func(oci.Repository) int
	queue       *readQueue
	measured    *lru.Cache[oci.Digest, int64] // sizes that the digest has proven, of blobs whose size was in doubt
	feeds       atomic.Int64                  // blobs that are being read
}

// An upstreamBlob says what is read from an upstream.
type upstreamBlob struct {
	access UpstreamAccess
	digest oci.Digest
	slot   *queueSlot // nil for bytes that are passed through
}

// open is like Upstream.Blob, but reads through another node if this one has no egress, and retries while the upstream
// responds with 429. Many upstreams limit concurrent downloads, and a client must not get an error because the farm's
// own prefetches have used up that limit.
func (u *upstreams) open(ctx context.Context, blob upstreamBlob, off, n int64) (Body, error) {
	r, d := blob.access, blob.digest
	if proxy, ok := u.egressProxy(); ok {
		w := Want{Repository: r.Repository, Digest: d, Anonymous: r.Anonymous, node: r.Node, token: r.Token}
		return u.openThrough(ctx, proxy, w, off, n)
	}
	start, meter := time.Now(), progress.From(ctx)
	body, err := u.upstream.Blob(ctx, r, d, off, n)
	retryAfter, ok := mayRetry(err)
	if !ok {
		return body, err
	}
	defer meter.Open(maxThrottled + maxRetryAfter)()
	defer u.meters.Follow(meter, r.Repository.Upstream)()
	u.queue.setResting(blob.slot, true) // otherwise other blobs would yield to it, and keep their connections
	defer u.queue.setResting(blob.slot, false)
	for ok {
		isStuck := time.Since(start) > maxThrottled && time.Since(meter.Report().Moved) > maxThrottled
		if isStuck || time.Since(start) > maxQueued {
			break
		}
		if err := pauseThrottled(ctx, blob.slot, retryAfter); err != nil {
			return Body{}, err
		}
		body, err = u.upstream.Blob(ctx, r, d, off, n)
		retryAfter, ok = mayRetry(err)
	}
	return body, err
}

// mayRetry reports whether err is a status 429 that is worth waiting for, and returns its Retry-After.
func mayRetry(err error) (time.Duration, bool) {
	limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
	if !ok {
		return 0, false
	}
	return limit.RetryAfter, limit.RetryAfter <= maxRetryAfter
}

// pauseThrottled blocks until a blob may be requested again after status 429. slot may be nil.
func pauseThrottled(ctx context.Context, slot *queueSlot, retryAfter time.Duration) error {
	start := time.Now()
	for pause := max(retryAfter, retryWanted); ; pause = retryWanted {
		if err := sleep.For(ctx, pause); err != nil {
			return err
		}
		if slot == nil || slot.wanted.Load() || time.Since(start) >= retryAhead {
			return nil
		}
	}
}

// measure finds out the size of a blob by reading all of it, and caches the result. inManifest is the size according to
// a manifest, or 0.
func (u *upstreams) measure(ctx context.Context, blob upstreamBlob, inManifest int64) (int64, error) {
	d := blob.digest
	if size, known := u.measured.Get(d); known {
		return size, nil
	}
	body, err := u.open(ctx, blob, 0, -1)
	if err != nil {
		return 0, fmt.Errorf("size of %s: %w", d, err)
	}
	defer func() { _ = body.Close() }()
	size, err := d.Measure(body, inManifest)
	if err != nil {
		return 0, fmt.Errorf("size of %s: %w", d, err)
	}
	u.measured.Set(d, size)
	u.log.Info("blob was measured, because its size was in doubt", slog.String("digest", d.String()),
		slog.Int64("bytes", size))
	return size, nil
}

// connectionsTo returns how many ranges of one blob of a repository may be read at once. 0 means that its upstream does
// not support ranges, and a negative result that its upstream is not configured.
func (u *upstreams) connectionsTo(repo oci.Repository) int {
	if u.connections == nil {
		return u.cfg.UpstreamConnections
	}
	return u.connections(repo)
}

// egressProxy returns a node through which this one can read the upstream, if it has no egress itself. That is needed
// only when no node with egress can store the blob. It falls back to a silent node if there is no other, because it may
// only be busy.
func (u *upstreams) egressProxy() (proxy member.Member, ok bool) {
	if u.hasEgress() {
		return proxy, false
	}
	for id := range u.members.View().IDs() {
		m, _ := u.members.Lookup(id)
		if !m.Egress {
			continue
		}
		if m.Alive() && u.peers.StatusOf(id) == peers.Responsive {
			return m, true
		}
		proxy, ok = m, true
	}
	return proxy, ok
}

// openThrough is like Upstream.Blob, but reads through the node proxy.
func (u *upstreams) openThrough(ctx context.Context, proxy member.Member, w Want, off, n int64) (Body, error) {
	r := &proxyReader{off: off, end: off + n}
	if n < 0 {
		r.end = piece.MaxBlobSize
	}
	r.request = func(off, n int64) (chunk, error) {
		defer progress.From(ctx).Open(timing.GiveUp)()
		defer progress.From(ctx).Note()
		return u.requestRange(ctx, proxy, w, transferpb.RangeRequest_MODE_UPSTREAM, off, n)
	}
	size, err := r.fill()
	body := Body{ReadCloser: io.NopCloser(r), End: r.end, Size: size}
	if n < 0 {
		body.End = size
	}
	return body, err
}

// A proxyReader reads a range of a blob with one request for each block.
type proxyReader struct {
	request  func(off, n int64) (chunk, error)
	off, end int64 // of the bytes that were not requested yet
	unread   []byte
}

func (r *proxyReader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 && r.off < r.end {
		if _, err := r.fill(); err != nil {
			return 0, err
		}
	}
	if len(r.unread) == 0 {
		return 0, io.EOF
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// fill requests the next block, and returns the blob's size.
func (r *proxyReader) fill() (size int64, err error) {
	n := min(blockSize, r.end-r.off)
	c, err := r.request(r.off, n)
	if err != nil {
		return 0, err
	}
	r.unread, r.off = c.data, r.off+int64(len(c.data))
	if int64(len(c.data)) < n || r.off == c.size {
		r.end = r.off
	}
	return c.size, nil
}
