package peers

import (
	"context"
	"math"
	"time"

	"golang.org/x/time/rate"
)

// A Limiter limits the total bandwidth for large transfers, such as pieces, in one direction. Small calls such as pings
// are exempt.
//
// It is a token bucket whose balance may go negative. A message may start whenever the balance is not negative, and its
// full size is then deducted.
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

// Rate returns the limit in bytes per second, or 0 if unlimited.
func (l Limiter) Rate() int64 { return l.bytesPerSecond }

// Allows returns how many n-byte messages may start now. The caller must call Spend for each.
func (l Limiter) Allows(n int64) int {
	if l.bucket == nil {
		return math.MaxInt
	}
	return max(0, int(math.Floor(l.bucket.Tokens()/float64(max(n, 1))))+1)
}

// Delay returns the time until the next message may start.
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

// Spend charges n bytes, capped at MaxMessage, and returns the resulting Delay.
func (l Limiter) Spend(n int64) time.Duration {
	if l.bucket != nil {
		l.bucket.ReserveN(time.Now(), int(min(n, MaxMessage)))
	}
	return l.Delay()
}

// Refund credits n bytes that were charged by Spend but never transferred.
func (l Limiter) Refund(n int64) { l.Spend(-n) }

// Wait charges n bytes and blocks until the bucket has refilled to cover them. n must not exceed MaxMessage. Wait
// returns an error if ctx is cancelled or the wait would exceed its deadline.
func (l Limiter) Wait(ctx context.Context, n int64) error {
	if l.bucket == nil {
		return nil
	}
	return l.bucket.WaitN(ctx, int(n))
}
