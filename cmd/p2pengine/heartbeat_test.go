package main

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// The node refuses a deployment if p2pengine has been silent for twice MaxWait. A slow engine must not cause that
// silence, and the reports that prevent it must not confirm orders that the engine has yet to carry out.
func TestWorkerKeepsReportingWhileEngineIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay = callTimeout - 2*time.Second
		image := webImage("1")
		h := startHost(t, image)
		h.advance(p2pengineapi.MaxWait - time.Second)

		h.locked(func() { h.onContainers = func(ctx context.Context) error { return sleep.For(ctx, delay) } })
		h.setOrders(p2pengineapi.Order{Image: image})
		for elapsed := time.Duration(0); elapsed < 3*delay; elapsed += time.Second {
			if silence := time.Since(h.reportedAt); silence >= 2*p2pengineapi.MaxWait {
				t.Fatalf("after %v, the last report is %v old; want less than twice MaxWait", elapsed, silence)
			}

			isCurrent := h.report.Version == h.orders.Version
			if want := elapsed >= delay; isCurrent != want || h.report.Engine != "docker" {
				t.Fatalf("after %v, report = %+v; want the engine's name, and current = %v", elapsed, h.report, want)
			}
			h.advance(time.Second)
		}
	})
}
