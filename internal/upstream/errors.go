package upstream

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// ErrNoRange is returned when the upstream cannot satisfy the requested range. It wraps oci.ErrUnavailable.
var ErrNoRange = fmt.Errorf("upstream did not serve the requested range: %w", oci.ErrUnavailable)

var (
	errNoFirstByte  = errors.New("no response was received before the timeout")
	errNoConnection = errors.New("no connection was established before the timeout")
	errStalled      = errors.New("stalled")
	errClosed       = errors.New("response body is closed")
	errNoToken      = errors.New("get token")
	errServer       = errors.New("status") // 408, or 500 and above
	// errNotImplemented is the error for status 501. Unlike other server errors, it is not transient.
	errNotImplemented = serverStatusError(http.StatusNotImplemented)
	// errNotPublic indicates that the registry denied access with two different anonymous tokens.
	errNotPublic = fmt.Errorf("%w", oci.ErrUnauthorized)
	// errBareNotFound indicates a 404 without a registry's header or error code, which may come from a reverse proxy.
	errBareNotFound = fmt.Errorf("%w", oci.ErrNotFound)
	// errWebPage reports a response that is not from a registry, such as the login page of a proxy.
	errWebPage = fmt.Errorf("%w: response is not from a registry and may be a login page", oci.ErrUnavailable)
)

// ErrStorage is returned with oci.ErrUnavailable when a redirect target rejects a request that the registry allowed.
var ErrStorage = errors.New("the registry redirected the request to a server that rejected it")

// ErrStorageDenied wraps ErrStorage and indicates status 403. The rejection may apply only to this host's address.
var ErrStorageDenied = fmt.Errorf("%w", ErrStorage)

// ErrFarmCredentials indicates that the farm's credentials were rejected by the upstream or could not be read.
var ErrFarmCredentials = errors.New("the farm's credentials were rejected or cannot be read")

// A connError is an oci.ErrUnavailable caused by a connection failure. Its cause is safe to show in the node's status,
// because it never contains a repository name, which could be private.
type connError struct{ cause error }

func (e *connError) Error() string { return oci.ErrUnavailable.Error() + ": " + e.cause.Error() }

func (e *connError) Unwrap() []error { return []error{oci.ErrUnavailable, e.cause} }

// A responseError describes an unusable response. It is safe to show in the node's status, because it contains no part
// of a URL other than the host.
type responseError string

func (e responseError) Error() string { return string(e) }

// maxErrorBytes limits how much of an error response's body is read.
const maxErrorBytes = 8 << 10

// statusError returns the error for a response's status code, or nil for 200 and 206. It may read the body, but does
// not close it. See mirror.resolver.afterFailure for how callers handle each error.
func statusError(resp *http.Response) error {
	switch status := resp.StatusCode; {
	case status == http.StatusOK || status == http.StatusPartialContent:
		return nil
	case status == http.StatusUnauthorized:
		return oci.ErrUnauthorized
	case status == http.StatusForbidden:
		return oci.ErrDenied
	case status == http.StatusNotFound || status == http.StatusGone:
		code := readErrorBody(resp).Code
		if code == "NAME_UNKNOWN" {
			return oci.ErrNameUnknown
		}
		if code == "" && status == http.StatusNotFound && resp.Header.Get("Docker-Distribution-Api-Version") == "" {
			return errBareNotFound
		}
		return oci.ErrNotFound
	case status == http.StatusMethodNotAllowed:
		return fmt.Errorf("%w: status %d", oci.ErrUnsupported, status)
	case status == http.StatusRequestedRangeNotSatisfiable:
		return ErrNoRange
	case status == http.StatusTooManyRequests:
		return tooManyRequestsError(resp)
	case status == http.StatusNotImplemented:
		return errNotImplemented
	case status >= 500 || status == http.StatusRequestTimeout:
		return serverError(resp)
	case status >= 400:
		return &oci.StatusError{Status: status, Message: fmt.Sprintf("%.500s", readErrorBody(resp).Message)}
	default:
		return fmt.Errorf("%w: unexpected status %d", oci.ErrUnavailable, status)
	}
}

func isStatusError(err error) bool {
	_, ok := errors.AsType[*oci.StatusError](err)
	return ok
}

// mayAllowGet reports whether a GET request may succeed although the HEAD request failed with err. Some registries
// reject HEAD with an arbitrary status, and some storage URLs are signed for GET only.
func mayAllowGet(err error) bool {
	if errors.Is(err, errNoToken) || errors.Is(err, ErrFarmCredentials) || errors.Is(err, errNotPublic) {
		return false
	}
	return oci.IsRejection(err) || isStatusError(err) ||
		errors.Is(err, oci.ErrUnsupported) || errors.Is(err, ErrStorage) || errors.Is(err, errServer)
}

func tooManyRequestsError(resp *http.Response) error {
	wait, ok := parseRetryAfter(resp.Header.Get("Retry-After"), time.Now())
	exhausted := parseRateLimit(resp.Header.Get("Ratelimit-Remaining")) == 0
	err := &oci.TooManyRequestsError{RetryAfter: wait, Bare: !ok && !exhausted}
	if ok && wait <= maxRetryWait {
		return &transient{err, wait}
	}
	return err
}

func serverStatusError(status int) error {
	return fmt.Errorf("%w: %w %d", oci.ErrServerStatus, errServer, status)
}

func serverError(resp *http.Response) error {
	err := serverStatusError(resp.StatusCode)
	wait, _ := parseRetryAfter(resp.Header.Get("Retry-After"), time.Now())
	if wait > maxRetryWait {
		return err
	}
	return &transient{err, wait}
}

type errorEntry struct{ Code, Message string }

// readErrorBody returns the first error in the body of resp, or the zero value. Do not log the result: a malicious
// upstream could echo a secret in it.
func readErrorBody(resp *http.Response) errorEntry {
	var body struct{ Errors []errorEntry }
	raw, err := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
	if err != nil || json.Unmarshal(raw, &body) != nil || len(body.Errors) == 0 {
		return errorEntry{}
	}
	return body.Errors[0]
}

// discard reads the rest of a short response and closes it, so that the connection can be reused.
func discard(resp *http.Response) {
	_, _ = io.CopyN(io.Discard, resp.Body, maxErrorBytes)
	_ = resp.Body.Close()
}

func discardOnError(resp *http.Response, err error) (*http.Response, error) {
	if err != nil {
		discard(resp)
		return nil, err
	}
	return resp, nil
}
