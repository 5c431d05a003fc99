package latency_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/latency"
)

func TestTimeoutsGrowWithRecentDelaysAndShrinkAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m latency.Meter
		for _, row := range []struct{ delay, then, want time.Duration }{
			{0, 0, time.Second},
			{200 * time.Millisecond, 0, 1800 * time.Millisecond},
			{time.Millisecond, 10 * time.Second, 1400 * time.Millisecond},
			{time.Hour, 0, 5 * time.Second},
			{0, time.Hour, time.Second},
		} {
			m.Observe(row.delay)
			time.Sleep(row.then)
			if got := m.Extend(time.Second); got != row.want {
				t.Errorf("Extend(1s) = %v, %v after a delay of %v; want %v", got, row.then, row.delay, row.want)
			}
		}
		began := time.Now()
		ctx, cancel := m.WithTimeout(t.Context(), time.Second)
		defer cancel()
		<-ctx.Done()
		if took := time.Since(began); took != time.Second || !errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
			t.Errorf("WithTimeout(1s) ended after %v with %v; want 1s and a timeout", took, context.Cause(ctx))
		}
	})
}

func TestAPauseOfThisProcessDoesNotUseUpATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m latency.Meter
		var resumed time.Time
		ctx, cancel := m.CancelWhen(t.Context(), func(ran time.Duration) bool {
			if resumed.IsZero() {
				time.Sleep(time.Minute) // the next check is late, as after a pause
				resumed = time.Now()
			}
			return ran >= m.Extend(time.Second)
		})
		defer cancel()
		<-ctx.Done()
		if left := time.Since(resumed); left < time.Second {
			t.Errorf("a timeout of 1s ended %v after a pause; want 1s or more", left)
		}
	})
}
