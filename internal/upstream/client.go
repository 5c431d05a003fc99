package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
)

// Client sends requests to one upstream as one Identity. New returns the farm's Client; Client.As returns one for
// another identity.
type Client struct {
	*registry
	identity         identityKind
	clientAuthorizer *authorizer // nil unless identity is identityClient
	needsNewToken    bool        // see WithNewToken
}

// registry is the state that all Clients of one upstream share.
type registry struct {
	cfg      Config
	log      *slog.Logger
	base     *url.URL
	prefix   string // prepended to repository names at the upstream, such as "proxy/"; may be empty
	guard    *addressGuard
	counters *counters
	health   health

	transports atomic.Pointer[transports]
	readingCAs iolock.Mutex // held while replacing transports
	hasStarted atomic.Bool  // set by the first request; see preconnectRealm

	authorizers     atomic.Pointer[authorizers]
	lastChallenge   challengeCache
	challengeProbes *rate.Limiter // limits pings sent to discover the registry's challenge
	banProbes       *rate.Limiter // limits the pings sent by checkBan
	checkingBan     iolock.Mutex
	canary          singleflight.Group

	blobSlots, otherSlots requestSlots
	limits                []*rate.Limiter
	unsupported           *recent.Set[feature]
	hasServedRange        atomic.Bool // see Stream.mayRejectRanges
	apiRoot               apiRootChecks
}

// New returns a Client that uses the farm's credentials. It sends no request, so it succeeds even if the upstream is
// down.
func New(cfg Config, log *slog.Logger) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}

	guard := newAddressGuard(cfg, proxyConfig(cfg))
	transports, err := newTransports(cfg, guard, nil)
	if err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}

	base, prefix, err := parseBase(cfg.address())
	if err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}

	r := &registry{
		cfg:      cfg,
		log:      log,
		base:     base,
		prefix:   prefix,
		guard:    guard,
		counters: new(counters),

		lastChallenge:   challengeCache{byRepository: lru.New[string, challenge](maxTokens, maxTokenTTL)},
		challengeProbes: rate.NewLimiter(rate.Every(time.Minute), 1),
		banProbes:       rate.NewLimiter(rate.Every(time.Minute), 1),
		blobSlots:       requestSlots{free: semaphore.NewWeighted(int64(cfg.MaxConcurrent))},
		otherSlots:      requestSlots{free: semaphore.NewWeighted(int64(cfg.MaxConcurrent))},
		unsupported:     recent.NewSet[feature](unsupportedTTL),
	}
	for _, l := range []*Limit{NewLimit(cfg.BytesPerSecond), cfg.Shared} {
		if l != nil {
			r.limits = append(r.limits, l.limiter)
		}
	}

	r.transports.Store(transports)
	r.authorizers.Store(newAuthorizers(r))
	return &Client{registry: r}, nil
}

// Timeout returns Config.Timeout.
func (c *Client) Timeout() time.Duration { return c.cfg.Timeout }

// Close cancels any running probe and closes the idle connections of all identities. It does not close open response
// bodies.
func (c *Client) Close() {
	c.health.stopProbes()
	c.apiRoot.cancel()
	c.transports.Load().closeIdle()
}

// Ping requests /v2/ and caches the upstream's authentication challenge. It treats a 401 response as success.
func (c *Client) Ping(ctx context.Context) error {
	a, err := c.open(ctx, request{kind: kindPing, method: http.MethodGet, operation: "ping"})
	if err != nil {
		return err
	}
	_, _ = io.CopyN(io.Discard, a, maxErrorBytes) // lets the connection be reused
	return a.Close()
}

// Preconnect starts to open an early connection to the registry for requests with a client's credentials, unless such a
// connection exists (ADR 47). It sends no request, presents no client certificate and does not wait for the network.
func (c *Client) Preconnect(ctx context.Context) { c.transports.Load().plain.preconnect(ctx, c.base) }

// wrapError adds the operation and the upstream's name to err, and counts failures. If ctx is done, it wraps
// context.Cause(ctx) instead.
func (c *Client) wrapError(ctx context.Context, operation string, err error) error {
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	} else if errors.Is(err, oci.ErrUnavailable) {
		c.counters.failures.Add(1)
	}
	return &requestError{request: operation + " at " + c.cfg.Name, cause: err}
}

type requestError struct {
	request string
	cause   error
}

func (e *requestError) Error() string { return fmt.Sprintf("%s: %v", e.request, e.cause) }
func (e *requestError) Unwrap() error { return e.cause }

// TrimRequest removes the description of the request from a Client's error, for callers that provide their own.
// It returns other errors unchanged.
func TrimRequest(err error) error {
	if failed, ok := errors.AsType[*requestError](err); ok {
		return failed.cause
	}
	return err
}

// share runs the given function once for all concurrent callers with the same key, and returns its result to each. The
// function's context expires after timeout, but is not cancelled when a caller's context is.
func share[T any](
	ctx context.Context, g *singleflight.Group, key string, timeout time.Duration,
	call func(context.Context) (T, error),
) (T, error) {
	shared := g.DoChan(key, func() (any, error) {
		ctx, cancel := context.WithTimeoutCause(context.WithoutCancel(ctx), timeout, errNoFirstByte)
		defer cancel()
		return call(ctx)
	})

	select {
	case <-ctx.Done():
		var none T
		return none, fmt.Errorf("%w: %w", oci.ErrUnavailable, context.Cause(ctx))
	case result := <-shared:
		return result.Val.(T), result.Err
	}
}
