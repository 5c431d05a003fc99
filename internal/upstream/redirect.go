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

const maxRedirects = 5

// A redirectKey identifies a cached redirect. It includes the repository because access is granted per repository.
type redirectKey struct {
	repository string
	blob       oci.Digest
}

// sendToCachedTarget sends a blob request to its cached redirect target. On failure, it removes the target from the
// cache.
func (c *Client) sendToCachedTarget(ctx context.Context, r request, target *url.URL) (*http.Response, error) {
	resp, err := c.sendToRedirect(ctx, r, target)
	if err == nil {
		resp, err = discardOnError(resp, statusError(resp))
	}
	if err == nil || errors.Is(err, ErrNoRange) {
		return resp, err
	}

	r.authorizer.redirects.Remove(redirectKey{r.repository, r.blob})
	if _, limited := errors.AsType[*oci.TooManyRequestsError](err); limited {
		return nil, err
	}
	if !errors.Is(err, oci.ErrUnavailable) {
		//nolint:errorlint // only the registry may refuse
		err = fmt.Errorf("%w: cached redirect target: %v", oci.ErrUnavailable, err)
	}
	return nil, &transient{error: err}
}

// followRedirects follows the registry's redirect in resp, and caches the final URL of a blob.
func (c *Client) followRedirects(ctx context.Context, r request, resp *http.Response) (*http.Response, error) {
	at := c.registryURL(r)
	for hops := 0; isRedirect(resp); hops++ {
		discard(resp)
		if hops == maxRedirects {
			return nil, fmt.Errorf("%w: more than %d redirects", oci.ErrUnavailable, maxRedirects)
		}

		next, err := redirectTarget(at, resp)
		if err != nil {
			return nil, err
		}
		if at.Scheme == "https" && next.Scheme == "http" {
			return nil, &connError{fmt.Errorf("%w: %s", oci.ErrUnencryptedStorage, next.Host)}
		}

		at = next
		resp, err = c.sendToRedirect(ctx, r, at)
		if isUntrusted(err) {
			return nil, &connError{fmt.Errorf("%w: %s", oci.ErrUntrustedStorage, at.Host)}
		}
		if err != nil {
			return nil, err
		}
	}

	err := targetError(resp)
	if err == nil && !r.blob.IsZero() && !sameOrigin(at, c.base) {
		r.authorizer.redirects.SetFor(redirectKey{r.repository, r.blob}, at, c.cfg.RedirectTTL)
		r.authorizer.pool().cdn.Store(&url.URL{Scheme: at.Scheme, Host: at.Host})
	}
	return discardOnError(resp, err)
}

// sendToRedirect sends r to target without checking the response status. It sends the identity's Authorization header
// only to the registry's own origin.
func (c *Client) sendToRedirect(ctx context.Context, r request, target *url.URL) (*http.Response, error) {
	if !sameOrigin(target, c.base) {
		return c.sendToOtherHost(ctx, r, target)
	}
	authorization, err := r.authorizer.authorize(ctx, r.repository, c.tokenAge(r))
	if err != nil {
		return nil, err
	}
	return c.sendTo(ctx, r, target, authorization)
}

// sendToOtherHost sends r to a redirect target on another host, such as a CDN. If that host requires a token,
// sendToOtherHost requests one anonymously. If it used credentials, a malicious host could point its challenge at the
// registry's token service and receive a token issued for this identity.
func (c *Client) sendToOtherHost(ctx context.Context, r request, target *url.URL) (*http.Response, error) {
	resp, err := c.sendToStorage(ctx, r, target, "")
	if err != nil || resp.StatusCode != http.StatusUnauthorized {
		return resp, err
	}

	ch, _ := chooseChallenge(parseChallenges(resp.Header.Values("WWW-Authenticate")))
	if ch.scheme != schemeBearer {
		return resp, nil
	}

	anonymous := c.authorizers.Load().anonymous
	if ch.scope == "" && r.repository != "" {
		ch.scope = anonymous.defaultScope(r.repository)
	}

	rejected := ""
	for range 2 { // the first token may be a stale cache entry
		authorization, err := anonymous.renew(ctx, ch, ch.scope, rejected, c.tokenAge(r))
		if _, temporary := errors.AsType[*transient](err); temporary {
			return discardOnError(resp, err)
		}
		if err != nil { // the host may be a storage service without a token service
			break
		}

		discard(resp)
		if rejected != "" {
			r.budget.chargeRenewal()
		}

		resp, err = c.sendToStorage(ctx, r, target, authorization)
		if err != nil || resp.StatusCode != http.StatusUnauthorized {
			return resp, err
		}
		rejected = authorization
	}

	return resp, nil
}

// sendToStorage is like sendTo, but adds the target's host to a connection error. The cause does not always include it,
// for example if a proxy rejects the connection.
func (c *Client) sendToStorage(
	ctx context.Context, r request, target *url.URL, authorization string,
) (*http.Response, error) {
	resp, err := c.sendTo(ctx, r, target, authorization)
	failure, ok := errors.AsType[*connError](err)
	if !ok || oci.IsRejectedRedirect(err) {
		return resp, err
	}

	withHost := &connError{&oci.StorageConnError{Host: target.Host, Err: failure.cause}}
	if _, isTransient := errors.AsType[*transient](err); isTransient {
		return nil, &transient{error: withHost}
	}
	return nil, withHost
}

func isRedirect(resp *http.Response) bool {
	switch resp.StatusCode {
	case http.StatusMovedPermanently, http.StatusFound, http.StatusSeeOther, http.StatusTemporaryRedirect,
		http.StatusPermanentRedirect:
		return true
	}
	return false
}

// targetError is like statusError, but for a redirect target. The registry has already authorized the request, so a
// rejection is not reported as a permission error.
func targetError(resp *http.Response) error {
	switch resp.StatusCode {
	// Some registries redirect every request, so a 404 from the target means that the content is missing.
	case http.StatusNotFound:
		return statusError(resp)
	case http.StatusTooManyRequests, http.StatusRequestTimeout, http.StatusRequestedRangeNotSatisfiable:
		return statusError(resp)
	}
	if resp.StatusCode < 400 || resp.StatusCode >= 500 {
		return statusError(resp)
	}

	rejection := ErrStorage
	if resp.StatusCode == http.StatusForbidden {
		rejection = ErrStorageDenied
	}
	cause := responseError(fmt.Sprintf("%.200s returned status %d", resp.Request.URL.Host, resp.StatusCode))
	err := fmt.Errorf("%w: %w: %w", oci.ErrUnavailable, rejection, cause)

	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
	if bytes.Contains(bytes.ToLower(text), []byte("expired")) { // S3 or CloudFront signed URL has expired
		return &transient{error: err}
	}
	return err
}

// redirectTarget returns the URL that resp redirects to. Errors include only the host, because the rest of a signed URL
// is a secret.
func redirectTarget(from *url.URL, resp *http.Response) (*url.URL, error) {
	target, err := from.Parse(resp.Header.Get("Location"))
	switch {
	case err != nil || resp.Header.Get("Location") == "" || target.Host == "" || target.User != nil:
		return nil, fmt.Errorf("%w: %s redirected to a missing or invalid URL", oci.ErrUnavailable, from.Host)
	case target.Scheme != "https" && target.Scheme != "http":
		return nil, fmt.Errorf("%w: %s redirected to a URL that is not HTTP or HTTPS", oci.ErrUnavailable, from.Host)
	}
	target.Fragment = ""
	return target, nil
}
