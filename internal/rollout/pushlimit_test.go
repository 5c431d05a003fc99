package rollout

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/oci"
)

// A flood of pushes to one repository is limited and does not delay pushes to other repositories (P4).
func TestPushLimiterIsolatesRepositories(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type counters struct{ running, dropped atomic.Int64 }
		var limiter pushLimiter
		var others, flood counters
		push := func(path string, c *counters) {
			go func() {
				err := limiter.do(t.Context(), oci.Repository{Path: path}, func(ctx context.Context) error {
					c.running.Add(1)
					defer c.running.Add(-1)
					<-ctx.Done()
					return ctx.Err()
				})
				if errors.Is(err, errTooManyPushes) {
					c.dropped.Add(1)
				}
			}()
			synctest.Wait()
		}

		push("early", &others)
		for range maxPushes {
			push("flood", &flood)
		}
		push("late", &others)

		if got := others.running.Load(); got != 2 {
			t.Errorf("running pushes to other repositories = %d; want 2", got)
		}
		if running, dropped := flood.running.Load(), flood.dropped.Load(); running != parallelPushes || dropped != 2 {
			t.Errorf("flooded repository has %d running and %d dropped pushes; want %d and 2",
				running, dropped, parallelPushes)
		}
	})
}
