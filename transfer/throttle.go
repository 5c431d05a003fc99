package transfer

import (
	"context"
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/internal/sleep"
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

// openUpstream is the only way this node reads a blob from the upstream. It is like Upstream.Blob, but retries while
// the upstream responds with 429. Many upstreams limit concurrent downloads, and a client must not get an error because
// the farm's own prefetches have used up that limit.
func (mgr *Manager) openUpstream(ctx context.Context, r UpstreamAccess, d oci.Digest, off, n int64) (Body, error) {
	if proxy, ok := mgr.egressProxy(); ok {
		w := Want{Repository: r.Repository, Digest: d, node: r.Node, token: r.Token}
		return mgr.openThrough(ctx, proxy, w, off, n)
	}
	start, meter := time.Now(), progress.From(ctx)
	body, err := mgr.upstream.Blob(ctx, r, d, off, n)
	retryAfter, ok := mayRetry(err)
	if !ok {
		return body, err
	}
	defer meter.Open(maxThrottled + maxRetryAfter)()
	defer mgr.meters.follow(meter, r.Repository.Upstream)()
	s := mgr.find(d)
	if s != nil {
		defer s.rest()() // otherwise other blobs would yield to it, and keep their connections for longer
	}
	for ok {
		isStuck := time.Since(start) > maxThrottled && time.Since(meter.Report().Moved) > maxThrottled
		if isStuck || time.Since(start) > maxQueued {
			break
		}
		if err := pauseThrottled(ctx, s, retryAfter); err != nil {
			return Body{}, err
		}
		body, err = mgr.upstream.Blob(ctx, r, d, off, n)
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

// pauseThrottled blocks until a blob may be requested again after status 429. s is nil for bytes that are passed
// through.
func pauseThrottled(ctx context.Context, s *blobSwarm, retryAfter time.Duration) error {
	start := time.Now()
	for pause := max(retryAfter, retryWanted); ; pause = retryWanted {
		if err := sleep.For(ctx, pause); err != nil {
			return err
		}
		if s == nil || s.wanted.Load() || time.Since(start) >= retryAhead {
			return nil
		}
	}
}

// rest tells the queue that the blob's read is paused until resume is called, so that other blobs can use its slot.
func (s *blobSwarm) rest() (resume func()) {
	var slot *queueSlot
	s.reading.change(func(r *readState) { slot = r.slot })
	s.manager.queue.setResting(slot, true)
	return func() { s.manager.queue.setResting(slot, false) }
}
