package latency_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/latency"
)

func TestMeterAdaptsTimeoutToRecentDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m latency.Meter
		for _, row := range []struct{ delay, elapsed, want time.Duration }{
			{0, 0, time.Second},
			{200 * time.Millisecond, 0, 1800 * time.Millisecond},
			{time.Millisecond, 10 * time.Second, 1400 * time.Millisecond},
			{time.Hour, 0, 5 * time.Second},
			{0, time.Hour, time.Second},
		} {
			m.Observe(row.delay)
			time.Sleep(row.elapsed)
			if got := m.Extend(time.Second); got != row.want {
				t.Errorf("after observing a delay of %v and waiting %v, a 1s timeout is extended to %v; want %v",
					row.delay, row.elapsed, got, row.want)
			}
		}

		start := time.Now()
		ctx, cancel := m.WithTimeout(t.Context(), time.Second)
		defer cancel()
		<-ctx.Done()
		if took := time.Since(start); took != time.Second || !errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
			t.Errorf("WithTimeout(1s) expired after %v with %v; want 1s and DeadlineExceeded", took, context.Cause(ctx))
		}
	})
}

func TestMeterTimeoutIgnoresTimeWhileProcessIsPaused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m latency.Meter
		var resumed time.Time
		ctx, cancel := m.CancelWhen(t.Context(), func(ran time.Duration) bool {
			if resumed.IsZero() {
				time.Sleep(time.Minute) // Simulate a process pause by delaying the next check.
				resumed = time.Now()
			}
			return ran >= m.Extend(time.Second)
		})
		defer cancel()

		<-ctx.Done()
		if left := time.Since(resumed); left < time.Second {
			t.Errorf("1s timeout expired %v after the process resumed; want at least 1s", left)
		}
	})
}
