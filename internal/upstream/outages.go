package upstream

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"

	"golang.org/x/sync/singleflight"
)

// maxFailedRequests limits the requests that are remembered as failed.
const maxFailedRequests = 4096

// outages records what fails at an upstream: single requests, or a whole host. A client that repeats the pull of one broken
// image opens the circuit breaker. That must not stop the requests for other images: the whole farm would get old tags.
type outages struct {
	failed *cache[requestKey, struct{}]
	down   *cache[string, bool] // by host: whether its last ping has failed
	pings  singleflight.Group   // by host
}

// A requestKey is the hash of an HTTP request with its headers and body. It reveals no credential.
type requestKey [sha256.Size]byte

// keyOf returns the same key for equal requests.
func keyOf(req *http.Request) requestKey {
	hash := sha256.New()
	_, _ = fmt.Fprintf(hash, "%s %s %q", req.Method, req.URL, req.Header)
	if req.GetBody != nil {
		if body, err := req.GetBody(); err == nil {
			_, _ = io.Copy(hash, body)
		}
	}
	return requestKey(hash.Sum(nil))
}

// outageTTL returns how long a failed request and the result of a ping count. It is the longest wait between two probes.
func (g *registry) outageTTL() time.Duration { return g.cfg.BreakerWait << maxBreakerDoublings }

// allow reports whether req may be sent to the host with the circuit breaker b. An open breaker applies only to a request
// that has failed itself, or whose host is down. allow may block for a ping. The caller must report the outcome of each
// allowed request to b.
func (g *registry) allow(ctx context.Context, b *breaker, req *http.Request) bool {
	if !b.isOpen() {
		return true
	}
	if _, failed := g.outages.failed.get(keyOf(req)); !failed && !g.isDown(ctx, req.URL) {
		return true
	}
	return b.allow()
}

// isDown reports whether the host in u fails a ping, and caches the result for outageTTL. Concurrent callers share one ping,
// which has its own Config.AuthTimeout. isDown returns true when ctx ends first.
func (g *registry) isDown(ctx context.Context, u *url.URL) bool {
	if down, ok := g.outages.down.get(u.Host); ok {
		return down
	}
	shared := g.outages.pings.DoChan(u.Host, func() (any, error) {
		ctx, cancel := context.WithTimeoutCause(context.WithoutCancel(ctx), g.cfg.AuthTimeout, errNoFirstByte)
		defer cancel()
		down := g.pingHost(ctx, u) != outcomeSuccess
		g.outages.down.put(u.Host, down, g.outageTTL())
		return down, nil
	})
	select {
	case <-ctx.Done():
		return true
	case result := <-shared:
		return result.Val.(bool)
	}
}

// pingHost requests /v2/ from the host in u without a credential, and returns the outcome. It bypasses the circuit breaker. A
// token service or CDN has no such path, but its refusal shows that it works.
func (g *registry) pingHost(ctx context.Context, u *url.URL) outcome {
	target := &url.URL{Scheme: u.Scheme, Host: u.Host, Path: "/v2/"}
	if sameOrigin(u, g.base) {
		target.Path = g.base.Path + target.Path
	}
	req := &http.Request{Method: http.MethodGet, URL: target, Host: target.Host, Header: http.Header{"User-Agent": {g.cfg.UserAgent}}}
	g.counters.requests[kindPing].Add(1)
	resp, err := g.transport.RoundTrip(req.WithContext(ctx))
	if err == nil {
		defer discard(resp)
	}
	return outcomeOf(ctx, resp, err)
}
