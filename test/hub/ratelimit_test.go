package hub

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// A simulated link transmits at exactly its configured rate, regardless of how many writers share it or how long it has
// been idle.
func TestNetworkLinkMaintainsExactRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newNetworkLink(10_000_000)
		for _, writers := range []int{1, 2, 5} {
			begin := time.Now()
			var wg sync.WaitGroup
			for range writers {
				wg.Go(func() {
					for range 100 {
						_ = l.wait(t.Context(), 100_000)
					}
				})
			}
			wg.Wait()

			want := time.Duration(writers) * time.Second
			if took := time.Since(begin); took != want {
				t.Errorf("%d writers sending 10 MB each at 10 MB/s took %v; want %v", writers, took, want)
			}

			time.Sleep(time.Hour) // the link must not accumulate capacity while it is idle
		}
	})
}

func TestNetworkLinkLetsDelayedWriterCatchUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newNetworkLink(10_000_000)
		begin := time.Now()
		for range 100 {
			_ = l.wait(t.Context(), 100_000) // each write takes 10 ms
			time.Sleep(5 * time.Millisecond)
		}

		if took := time.Since(begin); took > time.Second+5*time.Millisecond {
			t.Errorf("sending 10 MB at 10 MB/s with a 5ms pause after each write took %v; want at most 1.005s", took)
		}
	})
}

func TestNetworkLinkWaitRespectsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := newNetworkLink(1).wait(ctx, 1000); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("waiting for link capacity past the deadline returned %v; want context.DeadlineExceeded", err)
		}
	})
}
