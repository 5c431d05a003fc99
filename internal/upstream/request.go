package upstream

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
)

// request is one request to the registry. All requests are safe to repeat.
type request struct {
	kind       requestKind
	method     string
	repository string // "" for /v2/ itself
	path       string // relative to the repository: "manifests/latest"
	query      url.Values
	accept     string
	byteRange  string      // value of the Range header, or ""
	headDenied bool        // a HEAD request for the blob, which has no range, has received status 403
	blob       oci.Digest  // redirect cache key; set only for a blob GET
	operation  string      // used in errors, such as "get manifest latest of library/nginx"
	budget     *budget     // if nil, open creates one
	authorizer *authorizer // set by send
}

type requestKind int

const (
	kindOther requestKind = iota
	kindPing
	kindManifest // manifest GET, which counts against the pull limit
	kindBlob
	kindBlobSize
	requestKinds // number of kinds
)

func (k requestKind) isForBlob() bool { return k == kindBlob || k == kindBlobSize }

// open waits for a free request slot and then sends r. It retries until r succeeds, the retry budget is exhausted or
// Config.Timeout has elapsed. The caller must close the response.
func (c *Client) open(ctx context.Context, r request) (*response, error) {
	timeout := c.cfg.Timeout
	if r.kind == kindPing {
		timeout = min(timeout, c.cfg.AuthTimeout)
	}
	if r.budget == nil {
		r.budget = c.newBudget()
	}

	// Attempt blob downloads even if the upstream is marked as unreachable. A client that got the manifest from this
	// node might not fall back to the upstream, so an error here could fail its pull.
	failsFast := r.kind != kindBlob && r.kind != kindPing
	if failsFast {
		if err := c.checkReachable(ctx); err != nil {
			return nil, c.wrapError(ctx, r.operation, err)
		}
	}

	releaseSlot, err := c.acquireSlot(ctx, r.kind, timeout)
	if err != nil {
		return nil, c.wrapError(ctx, r.operation, err)
	}

	began := time.Now()
	if !r.kind.isForBlob() { // an upstream cache may legitimately be slow to serve a blob
		defer time.AfterFunc(overdueAfter, func() { c.health.record(r.kind, began, errNoFirstByte) }).Stop()
	}

	own, cancel := context.WithCancelCause(ctx)
	if failsFast {
		defer c.watchResponsive(ctx, cancel)()
	}

	deadline := time.AfterFunc(timeout, func() { cancel(errNoFirstByte) })
	resp, err := c.send(own, r)
	for err != nil && r.budget.retry(own, err) {
		resp, err = c.send(own, r)
	}

	if !deadline.Stop() && err == nil { // the timeout cancelled the request, so the body is unreadable
		_ = resp.Body.Close()
		err = fmt.Errorf("%w: %w", oci.ErrUpstreamFailed, errNoFirstByte)
	}
	if cause := context.Cause(own); err != nil && errors.Is(cause, oci.ErrUnreachable) {
		err = cause
	}

	err = c.recordLogin(ctx, r, err)
	c.recordHealth(ctx, r.kind, began, err)
	if err != nil {
		cancel(errClosed)
		releaseSlot()
		return nil, c.wrapError(ctx, r.operation, c.forIdentity(err))
	}

	release := sync.OnceFunc(func() {
		_ = resp.Body.Close()
		releaseSlot()
	})
	return &response{
		header:      resp.Header,
		status:      resp.StatusCode,
		length:      resp.ContentLength,
		src:         resp.Body,
		release:     release,
		client:      c,
		ctx:         own,
		cancel:      cancel,
		operation:   r.operation,
		firstByteBy: began.Add(timeout),
		meter:       progress.From(ctx),
	}, nil
}

// recordHealth records the result of a request, and starts a probe if the failure may affect all requests.
func (c *Client) recordHealth(ctx context.Context, kind requestKind, began time.Time, err error) {
	if err == nil && c.identity == identityAnonymous && c.health.recordAnonymousSuccess() {
		c.clearLoginDenials()
	}

	if ctx.Err() == nil {
		c.health.record(kind, began, err)

		_, isConnErr := errors.AsType[*connError](err)
		unreachable := isConnErr && !c.health.respondedWithin(time.Since(began))
		if kind != kindPing && unreachable {
			c.health.recordDemand()
			c.startProbe(ctx, c.HedgeDelay())
		}

		if kind != kindPing && errors.Is(err, oci.ErrDenied) {
			c.checkBan(ctx)
		}
		return
	}

	// The caller cancelled the request. If it was still trying to connect after HedgeDelay, record a failure anyway.
	// Another node usually takes over before such a request times out, so the problem could otherwise go unnoticed.
	if oci.ScopeOf(err) == oci.ScopeNode && time.Since(began) >= c.HedgeDelay() {
		c.health.record(kind, began, &connError{errNoConnection})
	}
}

// longToken is the token size in bytes above which a request may be rejected as too large. Many servers limit the URL
// and headers to 8 KiB.
const longToken = 4 << 10

// forIdentity removes identity-specific details from an *oci.StatusError, because the error may be shared with other
// clients.
func (c *Client) forIdentity(err error) error {
	rejection, ok := errors.AsType[*oci.StatusError](err)
	if !ok || c.identity == identityAnonymous {
		return err
	}

	// A very long token can push some requests over the server's size limit. Report this as an authorization error,
	// because it affects only this client.
	if a := c.clientAuthorizer; a != nil && len(a.clientToken) > longToken && !rejection.IsPolicy() {
		return fmt.Errorf(
			"%w: the request was rejected with status %d, possibly because the token is too long (%d bytes)",
			oci.ErrUnauthorized, rejection.Status, len(a.clientToken))
	}

	return &oci.StatusError{Status: rejection.Status} // the message may contain private information
}

// send makes one attempt at r, with authentication and redirects. A status other than 200 and 206 is an error.
func (c *Client) send(ctx context.Context, r request) (*http.Response, error) {
	r.authorizer = c.authorizer(r.repository)
	if r.kind == kindBlob { // size requests must reach the registry to check access
		if target, ok := r.authorizer.redirects.Get(redirectKey{r.repository, r.blob}); ok {
			return c.sendToCachedTarget(ctx, r, target)
		}

		// Retries get no early connection, because net/http would replay each retry that failed on it.
		if r.budget.spent == 0 {
			conns := r.authorizer.pool()
			conns.preconnect(ctx, conns.cdn.Load())
		}
	}

	resp, err := c.sendToRegistry(ctx, r)
	if err != nil {
		return nil, err
	}

	if isRedirect(resp) {
		return c.followRedirects(ctx, r, resp)
	}

	resp, err = discardOnError(resp, statusError(resp))
	if errors.Is(err, errBareNotFound) && r.kind != kindPing && c.hasLostAPIRoot(ctx, r) {
		return nil, errNoRegistry
	}
	return resp, err
}

// sendToRegistry sends r to the registry itself and returns the response, which may have an error status. If r is
// rejected, it reauthenticates and retries once.
func (c *Client) sendToRegistry(ctx context.Context, r request) (*http.Response, error) {
	if r.kind == kindPing {
		return c.ping(ctx, r.authorizer)
	}

	a := r.authorizer
	target := c.registryURL(r)
	if err := c.checkLogin(ctx, a); err != nil {
		return nil, err
	}

	a.preconnectRealm(ctx)
	age := c.tokenAge(r)
	first, err := a.authorize(ctx, r.repository, age)
	if err != nil {
		return nil, err
	}

	resp, err := c.sendTo(ctx, r, target, first)
	if err != nil {
		return nil, err
	}

	credsMayHelp := slices.Contains(
		[]int{http.StatusNotFound, http.StatusForbidden, http.StatusTooManyRequests}, resp.StatusCode)
	second := ""
	switch {
	case r.budget.deniedTwoTokens && isScopeDenial(a, resp): // a third token would not help
		return discardOnError(resp, errNotPublic)
	case resp.StatusCode == http.StatusUnauthorized:
		discard(resp) // free the connection for the token request
		second, err = a.retryAfterChallenge(ctx, r.repository, first, resp.Header.Values("WWW-Authenticate"), age)
	case resp.StatusCode == http.StatusForbidden && first != "":
		second, err = a.retryAfterDenial(ctx, r.repository, first, age)
	case credsMayHelp && first == "" && a.source != nil:
		second, err = c.authorizeWithoutChallenge(ctx, r)
	}
	if second == "" || err != nil {
		return discardOnError(resp, err)
	}

	discard(resp)
	if first != "" {
		r.budget.chargeRenewal()
	}

	retried, err := c.sendTo(ctx, r, target, second)
	r.budget.deniedTwoTokens = err == nil && isScopeDenial(a, resp) && isScopeDenial(a, retried)
	if r.budget.deniedTwoTokens && c.IsDockerHub() { // another registry may reject only HEAD requests
		return discardOnError(retried, errNotPublic)
	}
	return retried, err
}

// isScopeDenial reports whether resp is a registry's rejection of an anonymous token that does not grant access to the
// repository. A single rejection is not conclusive, because the token service may have issued a faulty token.
func isScopeDenial(a *authorizer, resp *http.Response) bool {
	sentAnonymousToken := a.source == nil && resp.Request.Header.Get("Authorization") != ""
	return sentAnonymousToken && resp.StatusCode == http.StatusUnauthorized &&
		strings.Contains(resp.Header.Get("WWW-Authenticate"), `error="insufficient_scope"`)
}

// authorizeWithoutChallenge returns an Authorization header for a registry that rejected an anonymous request without
// sending a challenge. It obtains a challenge from /v2/ if necessary, and returns "" if there is none.
func (c *Client) authorizeWithoutChallenge(ctx context.Context, r request) (string, error) {
	a := r.authorizer
	if c.lastChallenge.get(r.repository).scheme == "" && c.challengeProbes.Allow() {
		resp, err := c.ping(ctx, a)
		if err != nil {
			return "", err
		}
		discard(resp)
	}
	a.failedChallenge.Store(nil)
	return a.authorize(ctx, r.repository, c.tokenAge(r))
}

// ping requests /v2/ anonymously. A 401 shows that the registry works, so ping stores its challenge and changes the
// status to 200.
func (c *Client) ping(ctx context.Context, a *authorizer) (*http.Response, error) {
	r := request{method: http.MethodGet, authorizer: a}
	resp, err := c.sendTo(ctx, r, c.registryURL(r), "")
	if err != nil || resp.StatusCode != http.StatusUnauthorized {
		return resp, err
	}

	discard(resp)
	a.learnChallenge("", resp.Header.Values("WWW-Authenticate"))

	resp.StatusCode = http.StatusOK
	resp.Body = http.NoBody
	resp.ContentLength = 0
	return resp, nil
}

// sendTo sends one HTTP request with the headers of r. authorization may be "".
func (c *Client) sendTo(ctx context.Context, r request, target *url.URL, authorization string) (*http.Response, error) {
	req := newRequest(r.method, target)
	for name, value := range map[string]string{
		"Accept":        r.accept,
		"Range":         r.byteRange,
		"Authorization": authorization,
	} {
		if value != "" {
			req.Header.Set(name, value)
		}
	}

	if r.kind.isForBlob() && !sameOrigin(target, c.base) {
		ctx = context.WithValue(ctx, blobStorageKey{}, true)
	}

	resp, err := r.authorizer.roundTrip(ctx, req)
	if err == nil && sameOrigin(target, c.base) {
		c.recordQuota(r, resp)
	}
	return resp, err
}

func newRequest(method string, target *url.URL) *http.Request {
	return &http.Request{Method: method, URL: target, Host: target.Host, Header: http.Header{
		"User-Agent":      {oci.UserAgent},
		"Accept-Encoding": {"identity"}, // compressed bytes would not match the digest
	}}
}

func (c *Client) registryURL(r request) *url.URL {
	u := *c.base
	u.Path += "/v2/"
	if r.repository != "" {
		u.Path += c.prefix + r.repository + "/" + r.path
	}

	query := url.Values{}
	maps.Copy(query, r.query)
	if r.repository != "" && c.needsNamespace() {
		query.Set("ns", c.cfg.Name)
	}
	u.RawQuery = query.Encode()
	return &u
}

// needsNamespace reports whether requests must identify the upstream in the "ns" parameter, as containerd's do. Another
// host may mirror several registries, and would otherwise return an image from its default registry. A project in the
// URL already selects the registry.
func (c *Client) needsNamespace() bool {
	return c.prefix == "" && !oci.SameRegistry(c.base.Host, c.cfg.Name)
}

func sameOrigin(a, b *url.URL) bool { return a.Scheme == b.Scheme && a.Host == b.Host }
