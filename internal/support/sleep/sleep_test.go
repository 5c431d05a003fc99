package sleep_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/sleep"
)

func TestSleepUntilElapsedOrCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cause := errors.New("too late")
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Minute, cause)
		defer cancel()

		for _, c := range []struct {
			d, took time.Duration
			want    error
		}{
			{-time.Second, 0, nil},
			{time.Second, time.Second, nil},
			{time.Hour, 59 * time.Second, cause},
			{0, 0, cause},
		} {
			start := time.Now()
			if err := sleep.For(ctx, c.d); !errors.Is(err, c.want) || time.Since(start) != c.took {
				t.Errorf("sleep.For(%v) = %v after %v; want %v after %v", c.d, err, time.Since(start), c.want, c.took)
			}
		}
	})
}
