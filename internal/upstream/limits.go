package upstream

import (
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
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
	return &Limit{rate.NewLimiter(rate.Limit(bytesPerSecond), burstSize(bytesPerSecond))}
}

// burstSize returns the bytes that one read may take under a limit: the amount for an eighth of a
// second. Small reads let the streams that share a limit take turns.
func burstSize(bytesPerSecond int64) int {
	return int(min(max(bytesPerSecond/8, minBurst), maxBurst))
}

// slots returns the semaphore that limits concurrent requests of kind k. Blobs have their own, so that a manifest
// does not wait for the end of a layer.
func (c *Client) slots(k requestKind) *semaphore.Weighted {
	if k == kindBlob {
		return c.blobSlots
	}
	return c.requestSlots
}
