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
	// maxRetryWait is the longest Retry-After that a new request waits for, because a client is waiting meanwhile.
	maxRetryWait = time.Second
	// minProgress is the number of bytes that refill a budget. A connection that breaks after every few bytes ends in
	// an error.
	minProgress = 64 << 10
)

// transient marks an error that may be gone after a retry: a broken connection, a 5xx status or an expired redirect.
type transient struct {
	error
	wait time.Duration // from Retry-After
}

func (t *transient) Unwrap() error { return t.error }

// A budget is the retry policy. A request has one budget for its retries, token renewals, expired redirects and
// resumes, so they add up and never multiply. A GET that replaces a failed HEAD shares its budget. Callers may
// repeat a failed request with a new budget; docs/protocol.md lists all retry mechanisms.
//
// A new request has Config.Retries, and only for transient errors, because its caller may have a cached result or
// another source. An open Stream has more to lose, so it has Config.Resumes, and waits out a
// rate limit too. No request is repeated after Config.Timeout without a response.
type budget struct {
	registry  *registry
	pauses    *backoff.ExponentialBackOff
	streaming bool
	spent     int
	received  int // bytes since the last refill
}

func (g *registry) newBudget() *budget {
	return &budget{registry: g, pauses: &backoff.ExponentialBackOff{
		InitialInterval: g.cfg.RetryWait, RandomizationFactor: 0.5, Multiplier: 2, MaxInterval: 32 * g.cfg.RetryWait,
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
	pause := b.pauses.NextBackOff()
	if !b.streaming {
		pause /= 2 // the client also waits for the retries of a successor
	}
	if sleep.For(ctx, max(wait, pause)) != nil {
		return false
	}
	b.spent++
	b.registry.counters.retries.Add(1)
	b.registry.log.LogAttrs(ctx, slog.LevelDebug, "retrying an upstream request", slog.Int("try", b.spent),
		slog.Any("error", err))
	return true
}

// isRetryable reports whether another attempt may succeed after err, and how long the upstream wants the caller to
// wait.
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

// chargeRenewal counts a request that is repeated with a new token. Even an empty budget allows it, because otherwise
// an expired token would look like a missing permission.
func (b *budget) chargeRenewal() { b.spent++ }

// noteProgress records that a Stream has delivered n more bytes.
func (b *budget) noteProgress(n int) {
	b.received += n
	if b.received >= minProgress {
		b.received, b.spent = 0, 0
		b.pauses.Reset()
	}
}
