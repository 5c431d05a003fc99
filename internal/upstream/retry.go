package upstream

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// maxRetryWait is the longest Retry-After honored for a new request. It is short because a client is waiting.
	maxRetryWait = time.Second
	// minProgress is how many bytes a stream must deliver to reset its retry budget. Without this minimum, a connection
	// that breaks every few bytes would be retried indefinitely.
	minProgress = 64 << 10
)

// transient marks a retryable error, such as a broken connection, a 5xx status or an expired redirect.
type transient struct {
	error
	wait time.Duration // from Retry-After
}

func (t *transient) Unwrap() error { return t.error }

// A budget limits the total number of attempts for one request. Retries, token renewals, expired redirects, resumes and
// the fallback from HEAD to GET all share the budget, so their limits do not multiply. See docs/protocol.md for
// other retry mechanisms.
//
// A new request is retried up to Config.Retries times, and only for transient errors, because its caller may have
// another source. An open Stream is costlier to abandon, so it gets Config.Resumes attempts and also waits out short
// rate limits. A request that gets no response within Config.Timeout is never retried.
type budget struct {
	registry  *registry
	delays    *backoff.ExponentialBackOff
	streaming bool
	spent     int
	received  int // bytes received since the budget was last reset

	deniedTwoTokens bool // the last request was denied with two different anonymous tokens; see isScopeDenial
}

func (g *registry) newBudget() *budget {
	return &budget{registry: g, delays: &backoff.ExponentialBackOff{
		InitialInterval:     g.cfg.RetryWait,
		RandomizationFactor: 0.5,
		Multiplier:          2,
		MaxInterval:         32 * g.cfg.RetryWait,
	}}
}

// retry reports whether the caller should make another attempt after err. If so, it first waits for the backoff.
func (b *budget) retry(ctx context.Context, err error) bool {
	limit := b.registry.cfg.Retries
	if b.streaming {
		limit = b.registry.cfg.Resumes
	}

	wait, ok := b.isRetryable(err)
	if !ok || b.spent >= limit {
		return false
	}

	delay := b.delays.NextBackOff()
	if !b.streaming {
		delay /= 2 // keep it short: the client may have to wait for retries on several nodes
	}
	if sleep.For(ctx, max(wait, delay)) != nil {
		return false
	}

	b.spent++
	b.registry.counters.retries.Add(1)
	b.registry.log.LogAttrs(ctx, slog.LevelDebug, "retrying an upstream request", slog.Int("try", b.spent),
		slog.Any("error", err))
	return true
}

// isRetryable reports whether another attempt may succeed after err. wait is the delay requested by the upstream.
func (b *budget) isRetryable(err error) (wait time.Duration, ok bool) {
	if t, ok := errors.AsType[*transient](err); ok {
		return t.wait, true
	}

	if !b.streaming || errors.Is(err, ErrNoRange) || errors.Is(err, errNoFirstByte) {
		return 0, false
	}
	if limit, ok := errors.AsType[*oci.TooManyRequestsError](err); ok {
		return limit.RetryAfter, limit.RetryAfter <= b.registry.cfg.StallTimeout
	}
	return 0, errors.Is(err, oci.ErrUnavailable)
}

// chargeRenewal counts a retry with a new token as an attempt. The retry is allowed even if the budget is exhausted, so
// that an expired token is not reported as a permission error.
func (b *budget) chargeRenewal() { b.spent++ }

func (b *budget) recordProgress(n int) {
	b.received += n
	if b.received >= minProgress {
		b.received = 0
		b.spent = 0
		b.delays.Reset()
	}
}
