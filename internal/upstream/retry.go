package upstream

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/sleep"
)

// transient is an error that may be gone after a retry.
type transient struct {
	error
	wait time.Duration // requested by the upstream; 0: none
}

func (t *transient) Unwrap() error { return t.error }

// sendWithRetries sends r and returns the response of the first success. After a transient error it
// tries again, at most Config.Retries times, with exponential backoff or after the upstream's
// Retry-After.
func (c *Client) sendWithRetries(ctx context.Context, r request) (*http.Response, error) {
	pause := c.newBackoff()
	for try := 0; ; try++ {
		resp, err := c.send(ctx, r)
		if err == nil {
			return resp, nil
		}
		t, ok := errors.AsType[*transient](err)
		if !ok || try >= c.cfg.Retries || sleep.For(ctx, max(t.wait, pause.NextBackOff())) != nil {
			return nil, err
		}
		c.counters.retries.Add(1)
		c.log.LogAttrs(ctx, slog.LevelDebug, "upstream request is retried",
			slog.String("operation", r.operation), slog.Int("try", try+1), slog.Any("error", err))
	}
}

// newBackoff returns the waiting times between attempts: Config.RetryWait at first, doubled with each attempt, up to
// 16 times as long.
func (c *Client) newBackoff() *backoff.ExponentialBackOff {
	return &backoff.ExponentialBackOff{
		InitialInterval: c.cfg.RetryWait, RandomizationFactor: 0.5, Multiplier: 2, MaxInterval: 16 * c.cfg.RetryWait,
	}
}
