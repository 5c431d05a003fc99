package rollout

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/oci"
)

// P4.
func TestAFloodOfPushesIsBoundedAndCostsNoOtherRepository(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type counters struct{ running, dropped atomic.Int64 }
		var limiter pushLimiter
		var honest, flood counters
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
		push("early", &honest)
		for range maxPushes {
			push("flood", &flood)
		}
		push("late", &honest)
		if got := honest.running.Load(); got != 2 {
			t.Errorf("%d pushes of other repositories are handled; want both", got)
		}
		if running, dropped := flood.running.Load(), flood.dropped.Load(); running != parallelPushes || dropped != 2 {
			t.Errorf("%d pushes of the flood are handled and %d dropped; want %d and 2",
				running, dropped, parallelPushes)
		}
	})
}
