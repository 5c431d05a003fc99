package upstream

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/support/progress"
)

const (
	minBurst = 64 << 10
	maxBurst = 1 << 20 // the size of a piece, which is the size of most reads
)

// Limit is a download rate in bytes per second. Several Clients may share one: see Config.Shared.
type Limit struct{ limiter *rate.Limiter }

// NewLimit returns a Limit, or nil when bytesPerSecond is 0, which means no limit.
func NewLimit(bytesPerSecond int64) *Limit {
	if bytesPerSecond <= 0 {
		return nil
	}
	burst := min(max(bytesPerSecond/8, minBurst), maxBurst) // small reads share a limit fairly among streams
	return &Limit{rate.NewLimiter(rate.Limit(bytesPerSecond), int(burst))}
}

// requestSlots limits concurrent requests.
type requestSlots struct {
	free  *semaphore.Weighted
	meter progress.Meter // tracks the progress of requests that hold a slot
}

// acquireSlot blocks until a request of kind k may be sent, and records it as open on the meter of ctx. Blobs have
// their own slots, so that a manifest does not wait for the end of a layer. The caller calls release once.
func (c *Client) acquireSlot(ctx context.Context, k requestKind, timeout time.Duration) (release func(), err error) {
	slots, meter := &c.otherSlots, progress.From(ctx)
	if k == kindBlob {
		slots = &c.blobSlots
	}
	if !slots.free.TryAcquire(1) {
		defer meter.Follow(&slots.meter)()
		if err := slots.free.Acquire(ctx, 1); err != nil {
			return nil, err
		}
	}
	closeRequest, unfollow := meter.Open(timeout), slots.meter.Follow(meter)
	return func() {
		unfollow()
		closeRequest()
		slots.free.Release(1)
	}, nil
}
