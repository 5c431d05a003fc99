package upstream

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Some reverse proxies, such as Traefik, answer every request with a plain 404 while the registry behind them restarts.
// That is an outage, and does not mean that images were deleted. A 404 for the API root, /v2/, shows the difference,
// but only for a registry that normally has that page. A web server that serves images from files may not.

// apiRootCheckInterval is how often a Client checks whether a working registry has an API root.
const apiRootCheckInterval = time.Hour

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

// learnAPIRoot is called after the registry has supplied a manifest from the repository at path. It sends a request
// only if the registry uses no tokens, and at most once per apiRootCheckInterval.
func (c *Client) learnAPIRoot(ctx context.Context, path string) {
	if c.cfg.APIRoot == nil {
		return
	}
	if c.lastChallenge.get(path).scheme == schemeBearer { // engines get the challenge from the API root
		c.cfg.APIRoot.Set(true)
		return
	}

	last, now := c.apiRootCheckedAt.Load(), time.Now()
	isRecent := now.Sub(time.Unix(last, 0)).Abs() < apiRootCheckInterval
	if isRecent || !c.apiRootCheckedAt.CompareAndSwap(last, now.Unix()) {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.HedgeDelay())
	defer cancel()
	if err := c.getAPIRoot(ctx); err == nil || errors.Is(err, oci.ErrNotFound) {
		c.cfg.APIRoot.Set(err == nil)
	}
}

// hasLostAPIRoot reports whether the registry used to have an API root, and now returns a plain 404 for it.
func (c *Client) hasLostAPIRoot(ctx context.Context) bool {
	hadRoot := c.cfg.APIRoot != nil && c.cfg.APIRoot.Exists()
	if !hadRoot || !errors.Is(c.getAPIRoot(ctx), errBareNotFound) {
		return false
	}

	c.apiRootCheckedAt.Store(0) // a web server may have replaced the registry, which the next manifest would show
	return true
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
