package peers

import (
	"context"
	"math"
	"time"

	"golang.org/x/time/rate"
)

// A Limiter limits the bytes of pieces and documents that this node sends to, or receives from, all peers. It is a
// token bucket that may go into debt: a message starts when there is no debt, and is then counted in full. Pings and
// other small calls do not pass through it.
type Limiter struct {
	bytesPerSecond int64
	bucket         *rate.Limiter // nil without a limit
}

// NewLimiter returns a Limiter for bytesPerSecond; 0 means no limit.
func NewLimiter(bytesPerSecond int64) Limiter {
	if bytesPerSecond <= 0 {
		return Limiter{}
	}
	return Limiter{bytesPerSecond, rate.NewLimiter(rate.Limit(bytesPerSecond), MaxMessage)}
}

// Rate returns the limit in bytes a second, or 0 when there is none.
func (l Limiter) Rate() int64 { return l.bytesPerSecond }

// Allows returns how many messages of n bytes may start now. The caller counts each with Spend.
func (l Limiter) Allows(n int64) int {
	if l.bucket == nil {
		return math.MaxInt
	}
	return max(0, int(math.Floor(l.bucket.Tokens()/float64(max(n, 1))))+1)
}

// Delay returns how long it takes until Allows is positive.
func (l Limiter) Delay() time.Duration {
	if l.bucket == nil {
		return 0
	}
	debt := -l.bucket.Tokens()
	if debt <= 0 {
		return 0
	}
	return time.Duration(debt/float64(l.bytesPerSecond)*float64(time.Second)) + time.Microsecond // rounded up
}

// Spend counts n bytes, at most MaxMessage, and returns Delay.
func (l Limiter) Spend(n int64) time.Duration {
	if l.bucket != nil {
		l.bucket.ReserveN(time.Now(), int(min(n, MaxMessage)))
	}
	return l.Delay()
}

// Refund gives back n bytes that Spend has counted and that were never transferred.
func (l Limiter) Refund(n int64) { l.Spend(-n) }

// Wait counts n bytes, at most MaxMessage, and blocks until the debt is paid. It fails when ctx ends, also when ctx
// would end before that.
func (l Limiter) Wait(ctx context.Context, n int64) error {
	if l.bucket == nil {
		return nil
	}
	return l.bucket.WaitN(ctx, int(n))
}
