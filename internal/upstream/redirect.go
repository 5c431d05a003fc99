package upstream

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxRedirects limits the redirects that one request follows.
const maxRedirects = 5

// redirectKey identifies a blob in one repository. The repository is part of the key because the registry checked the
// permission for it.
type redirectKey struct {
	repository string
	blob       oci.Digest
}

// send sends r once, follows redirects, and returns a response with status 200 or 206. For a blob
// whose redirect target is cached, it sends the request there first. When the target says that its
// signed URL has expired, it asks the registry once for a new redirect. Any other status is an
// error.
func (c *Client) send(ctx context.Context, r request) (*http.Response, error) {
	r.authorizer = c.authorizer(r.repository)
	if resp, ok, err := c.sendToKnownRedirect(ctx, r); ok {
		return resp, err
	}
	for fresh := 0; ; fresh++ {
		resp, err := c.sendToRegistry(ctx, r)
		if err != nil {
			return nil, err
		}
		if !isRedirect(resp) {
			return discardOnError(resp, statusError(resp))
		}
		resp, err = c.followRedirects(ctx, r, c.registryURL(r), resp)
		if err != nil {
			return nil, err
		}
		if fresh == 0 && targetRefuses(resp) && saysExpired(resp) {
			discard(resp)
			continue
		}
		return c.checkRedirectAnswer(r, resp)
	}
}

// sendToKnownRedirect sends r to the cached redirect target of its blob. ok is false when the caller must ask the
// registry instead: no target is cached, or the target has failed and was deleted from the cache. If ok is true, err is
// set when ctx has ended, or when the blob does not have the requested range (ErrNoRange).
func (c *Client) sendToKnownRedirect(ctx context.Context, r request) (resp *http.Response, ok bool, err error) {
	if r.blob.IsZero() || r.kind == kindBlobHead { // callers take a size as proof of permission, which only the registry checks
		return nil, false, nil
	}
	key := redirectKey{r.repository, r.blob}
	target, ok := r.authorizer.redirects.get(key)
	if !ok {
		return nil, false, nil
	}
	resp, err = c.sendToRedirect(ctx, r, target)
	if err == nil {
		if status := statusError(resp); status == nil || errors.Is(status, ErrNoRange) {
			resp, err = discardOnError(resp, status)
			return resp, true, err
		}
		discard(resp)
	}
	r.authorizer.redirects.deleteIf(key, func(u *url.URL) bool { return u == target })
	if ctx.Err() != nil {
		return nil, true, fmt.Errorf("%w: %w", oci.ErrUnavailable, context.Cause(ctx))
	}
	return nil, false, nil
}

// checkRedirectAnswer returns resp, the response of a redirect target, if its status is 200 or 206,
// and otherwise closes it and returns an error. Most 4xx statuses, but not 404, give ErrStorage
// with oci.ErrUnavailable. After a success it caches the URL of a blob's redirect target for
// Config.RedirectTTL.
func (c *Client) checkRedirectAnswer(r request, resp *http.Response) (*http.Response, error) {
	at := resp.Request.URL
	// Some registries redirect every request, so only the target knows that content is missing.
	if targetRefuses(resp) && resp.StatusCode != http.StatusNotFound {
		return discardOnError(resp, fmt.Errorf("%w: %w, %s answers status %d", oci.ErrUnavailable, ErrStorage, at.Host, resp.StatusCode))
	}
	if err := statusError(resp); err != nil {
		return discardOnError(resp, err)
	}
	if !r.blob.IsZero() && !sameOrigin(at, c.base) {
		r.authorizer.redirects.put(redirectKey{r.repository, r.blob}, at, c.cfg.RedirectTTL)
	}
	return resp, nil
}

// followRedirects follows the redirect in resp, a response from the URL from, and returns the first
// response that is no redirect, with any status. It closes resp.
func (c *Client) followRedirects(ctx context.Context, r request, from *url.URL, resp *http.Response) (*http.Response, error) {
	for range maxRedirects {
		target, err := redirectTarget(from, resp)
		discard(resp)
		if err != nil {
			return nil, err
		}
		c.counters.redirects.Add(1)
		if resp, err = c.sendToRedirect(ctx, r, target); err != nil {
			return nil, err
		}
		if !isRedirect(resp) {
			return resp, nil
		}
		from = target
	}
	discard(resp)
	return nil, fmt.Errorf("%w: more than %d redirects", oci.ErrUnavailable, maxRedirects)
}

// sendToRedirect sends r to a redirect target and returns the response with any status. The identity's Authorization header goes
// only to the registry's own scheme and host.
func (c *Client) sendToRedirect(ctx context.Context, r request, target *url.URL) (*http.Response, error) {
	if !sameOrigin(target, c.base) {
		return c.sendToOtherHost(ctx, r, target)
	}
	authorization, err := r.authorizer.authorize(ctx, r.repository)
	if err != nil {
		return nil, err
	}
	return c.roundTrip(ctx, r.kind, c.newRequest(ctx, r, target, authorization))
}

// sendToOtherHost sends r to a CDN, or to another registry that wants a token of its own. That token is always anonymous. Otherwise
// a CDN could name the registry's token service, and would get a token with the identity's rights.
func (c *Client) sendToOtherHost(ctx context.Context, r request, target *url.URL) (*http.Response, error) {
	resp, err := c.roundTrip(ctx, r.kind, c.newRequest(ctx, r, target, ""))
	if err != nil || resp.StatusCode != http.StatusUnauthorized {
		return resp, err
	}
	ch, _ := chooseChallenge(parseChallenges(resp.Header.Values("WWW-Authenticate")))
	if ch.scheme != schemeBearer {
		return resp, nil
	}
	anonymous := c.farmAuthorizers.Load().anonymous
	if ch.scope == "" && r.repository != "" {
		ch.scope = anonymous.defaultScope(r.repository)
	}
	refused := ""
	for range 2 { // the first token can be from the cache
		authorization, err := anonymous.renew(ctx, ch, ch.scope, refused)
		if _, temporary := errors.AsType[*transient](err); temporary {
			return discardOnError(resp, err)
		}
		if err != nil { // storage services send challenges too, but have no token service
			break
		}
		discard(resp)
		resp, err = c.roundTrip(ctx, r.kind, c.newRequest(ctx, r, target, authorization))
		if err != nil || resp.StatusCode != http.StatusUnauthorized {
			return resp, err
		}
		refused = authorization
	}
	return resp, nil
}

// isRedirect reports whether the response has a status that redirects to another URL.
func isRedirect(resp *http.Response) bool {
	switch resp.StatusCode {
	case http.StatusMovedPermanently, http.StatusFound, http.StatusSeeOther, http.StatusTemporaryRedirect, http.StatusPermanentRedirect:
		return true
	}
	return false
}

// targetRefuses reports whether a redirect target refuses a request that the registry allowed, as a CDN does with an
// expired URL.
func targetRefuses(resp *http.Response) bool {
	return resp.StatusCode >= 400 && resp.StatusCode < 500 && resp.StatusCode != http.StatusTooManyRequests &&
		resp.StatusCode != http.StatusRequestTimeout && resp.StatusCode != http.StatusRequestedRangeNotSatisfiable
}

// saysExpired reports whether the error message of a redirect target says that its URL has expired, as those of S3 and
// CloudFront do. It reads up to maxErrorBytes of the body.
func saysExpired(resp *http.Response) bool {
	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes)) // what arrived before an error counts
	return bytes.Contains(bytes.ToLower(text), []byte("expired"))
}

// redirectTarget returns the URL that resp, a response from the URL from, redirects to. It refuses
// a redirect from HTTPS to HTTP. Errors contain only the host, because the rest of a signed URL is
// a secret.
func redirectTarget(from *url.URL, resp *http.Response) (*url.URL, error) {
	target, err := from.Parse(resp.Header.Get("Location"))
	switch {
	case err != nil || resp.Header.Get("Location") == "" || target.Host == "" || target.User != nil:
		return nil, fmt.Errorf("%w: %s redirects to no usable URL", oci.ErrUnavailable, from.Host)
	case target.Scheme != "https" && target.Scheme != "http":
		return nil, fmt.Errorf("%w: %s redirects to a scheme that is not HTTP", oci.ErrUnavailable, from.Host)
	case from.Scheme == "https" && target.Scheme == "http":
		return nil, fmt.Errorf("%w: %s redirects to %s without TLS", oci.ErrUnavailable, from.Host, target.Host)
	}
	target.Fragment = ""
	return target, nil
}

// discardOnError returns resp if err is nil. Otherwise it closes resp and returns err.
func discardOnError(resp *http.Response, err error) (*http.Response, error) {
	if err != nil {
		discard(resp)
		return nil, err
	}
	return resp, nil
}
