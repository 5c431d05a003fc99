// Package sleep provides For, a sleep that can be cancelled through a context.
package sleep

import (
	"context"
	"time"
)

// For sleeps for d. It returns context.Cause(ctx) as soon as ctx is done, even if d is zero or negative.
func For(ctx context.Context, d time.Duration) error {
	if d <= 0 || ctx.Err() != nil {
		return context.Cause(ctx)
	}
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
