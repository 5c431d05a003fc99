// Package latency adapts timeouts to load, so that slow nodes are not mistaken for failed ones.
//
// A [Meter] extends timeouts according to recently observed delays, and discounts time during which this process was
// paused. It is safe for concurrent use. Start reading at [Meter.WithTimeout].
package latency

import (
	"cmp"
	"context"
	"math"
	"sync"
	"time"
)

const (
	halfLife = 10 * time.Second // decay half-life of an observed delay
	maxDelay = time.Second      // default cap, so that failures are still detected within seconds
	margin   = 4                // Extend multiplies the peak delay by this factor

	pollInterval   = 50 * time.Millisecond // polling interval of CancelWhen
	pauseThreshold = 2 * pollInterval      // a poll delayed by more than this indicates a process pause
)

// A Meter tracks the longest recent delay. The zero value is ready to use.
type Meter struct {
	// Max caps observed delays. Zero means 1 s.
	Max time.Duration

	mu   sync.Mutex
	peak time.Duration
	at   time.Time // when peak was last updated
}

// Observe records a delay, such as the round-trip time of a trivial call.
func (m *Meter) Observe(delay time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.peak = max(m.recent(), min(delay, cmp.Or(m.Max, maxDelay)))
	m.at = time.Now()
}

// recent is like Recent, but the caller must hold mu.
func (m *Meter) recent() time.Duration {
	return time.Duration(float64(m.peak) * math.Exp2(-float64(time.Since(m.at))/float64(halfLife)))
}

// Recent returns the longest recent delay, which decays exponentially over time.
func (m *Meter) Recent() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.recent()
}

// Extend returns timeout plus four times the longest recent delay.
func (m *Meter) Extend(timeout time.Duration) time.Duration { return timeout + margin*m.Recent() }

// WithTimeout is like context.WithTimeout, but it lengthens the timeout with Extend and does not count time during
// which the process was paused. On expiry, the context's cause is context.DeadlineExceeded. The caller must call
// cancel.
func (m *Meter) WithTimeout(ctx context.Context, timeout time.Duration) (_ context.Context, cancel context.CancelFunc) {
	return m.CancelWhen(ctx, func(ran time.Duration) bool { return ran >= m.Extend(timeout) })
}

// CancelWhen returns a context with a dynamic timeout. Every 50 ms, it passes the elapsed time to the expired callback,
// and cancels the context with cause context.DeadlineExceeded if the callback returns true. Calls to the callback never
// overlap.
//
// Time during which the process was paused is recorded as a delay and does not count as elapsed. The caller must call
// cancel.
func (m *Meter) CancelWhen(
	ctx context.Context, expired func(ran time.Duration) bool,
) (_ context.Context, cancel context.CancelFunc) {
	ctx, end := context.WithCancelCause(ctx)

	last := time.Now()
	ran := time.Duration(0)
	var check func()
	check = func() {
		if ctx.Err() != nil {
			return
		}

		late := time.Since(last) - pollInterval
		m.Observe(late)
		last = time.Now()
		ran = ran + pollInterval + min(late, pauseThreshold)

		if expired(ran) {
			end(context.DeadlineExceeded)
			return
		}
		time.AfterFunc(pollInterval, check)
	}

	first := time.AfterFunc(pollInterval, check)
	return ctx, func() { first.Stop(); end(nil) }
}
