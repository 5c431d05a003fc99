package upstream

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/pullonce/pullonce/internal/oci"
)

// Some reverse proxies, such as Traefik, answer every request with a plain 404 while the registry behind them restarts.
// That is an outage, and does not mean that images were deleted. A 404 for the API root, /v2/, shows the difference,
// but only for a registry that normally has that page. A web server that serves images from files may not.

// apiRootCheckInterval is how often a Client checks whether a working registry has an API root.
const apiRootCheckInterval = time.Hour

// apiRootResultTTL is how long a Client reuses the result of a check that a plain 404 has caused.
const apiRootResultTTL = 3 * time.Second

// errNoRegistry applies to all nodes. A node that has never contacted the registry would take the 404 for a deletion.
var errNoRegistry = fmt.Errorf("%w: %w", oci.ErrUpstreamFailed,
	responseError("the server returns status 404 even for /v2/, so the registry behind it may be down"))

// An APIRootMemory stores whether a registry has an API root. It should outlast the process, which may restart during
// the outage. It must be safe for concurrent use.
type APIRootMemory interface {
	// Exists returns the last value that was passed to Set, or false if there is none.
	Exists() bool
	Set(exists bool)
}

// apiRootChecks is the state of a registry's requests for its API root.
type apiRootChecks struct {
	shared singleflight.Group // see hasLostAPIRoot

	mu        sync.Mutex
	learnedAt time.Time // when learnAPIRoot last started a request; zero if the next one is due
	stop      func()    // cancels that request and waits for it; nil once it has completed
	wasLost   bool      // the API root has been lost, and learnAPIRoot has not found it since
	last      apiRootResult
}

// An apiRootResult is the result of a request that hasLostAPIRoot has sent.
type apiRootResult struct {
	at     time.Time
	isLost bool
}

// learnAPIRoot is called after the registry has supplied a manifest from the repository at path. It sends a request in
// the background, at most once per apiRootCheckInterval. A registry that uses tokens is assumed to have an API root,
// and gets no request unless that page has returned a plain 404.
func (c *Client) learnAPIRoot(ctx context.Context, path string) {
	if c.cfg.APIRoot == nil {
		return
	}
	usesTokens := c.lastChallenge.get(path).scheme == schemeBearer // engines get the challenge from the API root

	checks := &c.apiRoot
	checks.mu.Lock()
	checks.last.isLost = false // the registry is back
	isKnown := usesTokens && !checks.wasLost
	if !isKnown && checks.stop == nil && time.Since(checks.learnedAt) >= apiRootCheckInterval {
		c.startAPIRootCheck(ctx)
	}
	checks.mu.Unlock()

	if isKnown {
		c.cfg.APIRoot.Set(true) // keeps the record from being evicted
	}
}

// startAPIRootCheck starts the request of learnAPIRoot. The caller holds c.apiRoot.mu.
func (c *Client) startAPIRootCheck(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.cfg.AuthTimeout)
	done := make(chan struct{})
	checks := &c.apiRoot
	checks.learnedAt = time.Now()
	checks.stop = func() {
		cancel()
		<-done
	}

	go func() {
		defer close(done)
		defer cancel()

		err := c.getAPIRoot(ctx)
		if err == nil || errors.Is(err, oci.ErrNotFound) {
			c.cfg.APIRoot.Set(err == nil)
		}

		checks.mu.Lock()
		defer checks.mu.Unlock()
		checks.stop = nil
		checks.wasLost = checks.wasLost && err != nil
	}()
}

// cancel ends the background request, if there is one, and waits for it.
func (a *apiRootChecks) cancel() {
	a.mu.Lock()
	stop := a.stop
	a.mu.Unlock()

	if stop != nil {
		stop()
	}
}

// hasLostAPIRoot reports whether the registry used to have an API root, and now returns a plain 404 for it. r is the
// request that has received a plain 404.
//
// Only a HEAD request, whose 404 never has a body, relies on a recent result that the API root exists. A GET confirms
// that a manifest is missing, and would otherwise take the start of an outage for a deletion.
func (c *Client) hasLostAPIRoot(ctx context.Context, r request) bool {
	if c.cfg.APIRoot == nil || !c.cfg.APIRoot.Exists() {
		return false
	}

	checks := &c.apiRoot
	checks.mu.Lock()
	last := checks.last
	checks.mu.Unlock()
	if time.Since(last.at) < apiRootResultTTL && (last.isLost || r.method == http.MethodHead) {
		return last.isLost
	}

	isLost, _ := share(ctx, &checks.shared, "", c.cfg.AuthTimeout, func(ctx context.Context) (bool, error) {
		isLost := errors.Is(c.getAPIRoot(ctx), errBareNotFound)

		checks.mu.Lock()
		defer checks.mu.Unlock()
		checks.last = apiRootResult{time.Now(), isLost}
		if isLost { // a web server may have replaced the registry, which the next manifest would show
			checks.wasLost = true
			checks.learnedAt = time.Time{}
		}
		return isLost, nil
	})
	return isLost
}

// getAPIRoot requests /v2/ once, and returns the error for its status. A challenge counts as success.
func (c *Client) getAPIRoot(ctx context.Context) error {
	resp, err := c.ping(ctx, c.authorizers.Load().anonymous)
	if err != nil {
		return err
	}

	defer discard(resp)
	return statusError(resp)
}
