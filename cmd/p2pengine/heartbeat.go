package main

import (
	"context"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// heartbeatInterval is how often the worker repeats its last report during a slow round. The node considers p2pengine
// stopped after twice MaxWait without a report, and the previous long poll may already have used half of that time.
const heartbeatInterval = p2pengineapi.MaxWait / 2

// startHeartbeat repeats the last report until stop is called, so that the node does not mistake a slow engine for a
// stopped p2pengine. The report keeps its version, so it cannot confirm newer orders. Responses are ignored, because
// the exchange after the round returns the same orders or error.
func startHeartbeat(ctx context.Context, n node, last p2pengineapi.Report) (stop func()) {
	if last.Engine == "" {
		return func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for ticks := time.Tick(heartbeatInterval); ctx.Err() == nil; {
			select {
			case <-ticks:
				_, _ = n.EngineOrders(ctx, last)
			case <-ctx.Done():
			}
		}
	})

	return func() {
		cancel()
		running.Wait()
	}
}
