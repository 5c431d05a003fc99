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
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	maxRedirectTargets = 4096 // cached redirect targets of one identity
	maxBreakers        = 64   // hosts with a circuit breaker: the registry, its token service, its CDNs
)

// Client sends requests to one upstream as one Identity. New returns the farm's Client; Client.As returns one for
// another identity.
type Client struct {
	*registry
	identity         identityKind
	clientAuthorizer *authorizer // set only for identityClient
}

// registry is the state that all Clients of one upstream share.
type registry struct {
	cfg               Config
	log               *slog.Logger
	base              *url.URL
	prefix            string // that the names of all repositories begin with at the upstream, such as "proxy/"; or ""
	transport         *http.Transport
	lastChallenge     challengeMemory
	farmAuthorizers   atomic.Pointer[farmAuthorizers]
	clientAuthorizers *clientAuthorizers
	breakers          *cache[string, *breaker]
	registryBreaker   *breaker // for the host of base
	outages           outages
	blobSlots         requestSlots
	otherSlots        requestSlots
	limits            []*rate.Limiter
	rangeSupport      support // of Range headers
	parallelSupport   support // of many downloads at once
	blobHeadSupport   support // of HEAD for blobs
	counters          *counters
}

// New returns a Client for the upstream in cfg that uses the farm's credentials. It sends no
// request, so an upstream that is down is no error. If there are several upstreams, log should
// contain the upstream's name.
func New(cfg Config, log *slog.Logger) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}
	transport, err := newTransport(cfg)
	if err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}
	return newClient(cfg, transport, log)
}

// Discover returns a Client for the registry at https://name. c must be the Client of the upstream oci.AnyUpstream, which reaches only
// public addresses. The result shares the connections, rate limits and counters of c. It has no credentials, and needs no Close.
func (c *Client) Discover(name string) (*Client, error) {
	cfg := c.cfg
	cfg.Name, cfg.URL, cfg.AuthRealm = name, "", ""
	cfg.Credentials, cfg.Username, cfg.Password = nil, "", ""
	found, err := newClient(cfg, c.transport, c.log)
	if err != nil {
		return nil, err
	}
	found.counters, found.limits = c.counters, c.limits
	return found, nil
}

func newClient(cfg Config, transport *http.Transport, log *slog.Logger) (*Client, error) {
	base, prefix, err := parseBase(cfg.address())
	if err != nil {
		return nil, fmt.Errorf("upstream %s: %w", cfg.Name, err)
	}
	r := &registry{
		cfg:               cfg,
		log:               log,
		base:              base,
		prefix:            prefix,
		transport:         transport,
		counters:          new(counters),
		lastChallenge:     challengeMemory{byRepository: newCache[string, challenge](maxTokens)},
		clientAuthorizers: newClientAuthorizers(),
		breakers:          newCache[string, *breaker](maxBreakers),
		registryBreaker:   &breaker{maxFailures: cfg.BreakerFailures, firstWait: cfg.BreakerWait},
		outages:           outages{failed: newCache[requestKey, struct{}](maxFailedRequests), down: newCache[string, bool](maxBreakers)},
		blobSlots:         requestSlots{free: semaphore.NewWeighted(int64(cfg.MaxConcurrent))},
		otherSlots:        requestSlots{free: semaphore.NewWeighted(int64(cfg.MaxConcurrent))},
	}
	for _, l := range []*Limit{NewLimit(cfg.BytesPerSecond), cfg.Shared} {
		if l != nil {
			r.limits = append(r.limits, l.limiter)
		}
	}
	r.farmAuthorizers.Store(newFarmAuthorizers(r))
	return &Client{registry: r}, nil
}

// Name returns the upstream's name from the configuration.
func (c *Client) Name() string { return c.cfg.Name }

// Timeout returns Config.Timeout.
func (c *Client) Timeout() time.Duration { return c.cfg.Timeout }

// Close closes the idle connections of all identities. Open bodies stay open, and the Client stays usable.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Ping requests /v2/ and learns how the upstream authenticates. It returns nil when the upstream answers like a
// registry, also when that answer is 401. Otherwise the error is an oci.ErrUnavailable or another status error.
func (c *Client) Ping(ctx context.Context) error {
	a, err := c.open(ctx, request{kind: kindPing, method: http.MethodGet, operation: "ping"})
	if err != nil {
		return err
	}
	_, _ = io.CopyN(io.Discard, a, maxErrorBytes) // lets the connection be reused
	return a.Close()
}

// wrapError returns err with the operation (what) and the upstream's name in its text. When ctx has
// ended, it returns the cause of ctx instead. It counts an oci.ErrUnavailable in the metrics as a
// failure of the upstream.
func (c *Client) wrapError(ctx context.Context, what string, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("%s at %s: %w", what, c.cfg.Name, context.Cause(ctx))
	}
	if errors.Is(err, oci.ErrUnavailable) {
		c.counters.failures.Add(1)
	}
	if t, ok := errors.AsType[*transient](err); ok && error(t) == err { //nolint:errorlint // only the outermost is taken off
		err = t.error
	}
	return fmt.Errorf("%s at %s: %w", what, c.cfg.Name, err)
}
