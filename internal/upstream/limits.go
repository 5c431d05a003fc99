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
	maxBurst = 1 << 20 // matches the piece size, since most reads are for one piece
)

// A Limit caps the download rate in bytes per second. Several Clients may share a Limit; see Config.Shared.
type Limit struct{ limiter *rate.Limiter }

// NewLimit returns a Limit with the given rate. If bytesPerSecond is 0, it returns nil, which means unlimited.
func NewLimit(bytesPerSecond int64) *Limit {
	if bytesPerSecond <= 0 {
		return nil
	}
	burst := min(max(bytesPerSecond/8, minBurst), maxBurst) // small bursts let streams share the limit fairly
	return &Limit{rate.NewLimiter(rate.Limit(bytesPerSecond), int(burst))}
}

type requestSlots struct {
	free  *semaphore.Weighted
	meter progress.Meter // tracks the progress of requests that hold a slot
}

// acquireSlot blocks until a request of kind k may be sent, and records the request as in flight on ctx's progress
// meter. Blobs use separate slots, so that layer downloads cannot delay manifest requests. The caller must call release
// exactly once.
func (c *Client) acquireSlot(ctx context.Context, k requestKind, timeout time.Duration) (release func(), err error) {
	slots := &c.otherSlots
	meter := progress.From(ctx)
	if k == kindBlob {
		slots = &c.blobSlots
	}

	if !slots.free.TryAcquire(1) {
		defer meter.Follow(&slots.meter)()
		if err := slots.free.Acquire(ctx, 1); err != nil {
			return nil, err
		}
	}

	closeRequest := meter.Open(timeout)
	unfollow := slots.meter.Follow(meter)
	return func() {
		unfollow()
		closeRequest()
		slots.free.Release(1)
	}, nil
}
