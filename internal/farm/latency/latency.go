// Package latency adapts timeouts to a busy farm. A timeout grows with the delays that this node has recently seen, and
// time during which this process was paused does not count. This keeps a node from declaring others lost when they, or
// the node itself, are only running slowly.
//
// A Meter is safe for concurrent use.
package latency

import (
	"cmp"
	"context"
	"math"
	"sync"
	"time"
)

const (
	halfLife = 10 * time.Second // after this time, a delay counts half
	maxDelay = time.Second      // longer delays count as this one, so that a lost node is still noticed within seconds
	margin   = 4                // a timeout grows by this many times the longest recent delay

	step   = 50 * time.Millisecond // time between two checks of CancelWhen
	paused = 2 * step              // a check that is this late follows a pause of the process
)

// A Meter remembers the longest recent delay. The zero Meter has seen none.
type Meter struct {
	// Max is the longest delay that counts; longer ones count as this one. Zero means 1 s.
	Max time.Duration

	mu   sync.Mutex
	peak time.Duration
	at   time.Time // of the peak
}

// Observe records a delay, such as the duration of a call that needs no work.
func (m *Meter) Observe(delay time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.peak, m.at = max(m.recent(), min(delay, cmp.Or(m.Max, maxDelay))), time.Now()
}

// recent returns the longest delay, reduced by its age. The caller holds mu.
func (m *Meter) recent() time.Duration {
	return time.Duration(float64(m.peak) * math.Exp2(-float64(time.Since(m.at))/float64(halfLife)))
}

// Recent returns the longest recent delay, reduced by its age.
func (m *Meter) Recent() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.recent()
}

// Extend returns timeout plus four times the longest recent delay.
func (m *Meter) Extend(timeout time.Duration) time.Duration { return timeout + margin*m.Recent() }

// WithTimeout returns a context that ends when this process has run for Extend(timeout). Its cause is then
// context.DeadlineExceeded. The caller calls cancel.
func (m *Meter) WithTimeout(ctx context.Context, timeout time.Duration) (_ context.Context, cancel context.CancelFunc) {
	return m.CancelWhen(ctx, func(ran time.Duration) bool { return ran >= m.Extend(timeout) })
}

// CancelWhen returns a context that ends with the cause context.DeadlineExceeded when expired returns true. It calls
// expired every 50 ms, one call at a time, with the time that this process has run since the start. Pauses of the
// process are left out of that time, and recorded as delays. The caller calls cancel.
func (m *Meter) CancelWhen(
	ctx context.Context, expired func(ran time.Duration) bool,
) (_ context.Context, cancel context.CancelFunc) {
	ctx, end := context.WithCancelCause(ctx)
	last, ran := time.Now(), time.Duration(0)
	var check func()
	check = func() {
		if ctx.Err() != nil {
			return
		}
		late := time.Since(last) - step
		m.Observe(late)
		last, ran = time.Now(), ran+step+min(late, paused)
		if expired(ran) {
			end(context.DeadlineExceeded)
			return
		}
		time.AfterFunc(step, check)
	}
	first := time.AfterFunc(step, check)
	return ctx, func() { first.Stop(); end(nil) }
}
