package oci

import (
	"errors"
	"fmt"
	"time"
)

func (e *TooManyRequestsError) Error() string {
	if e.RetryAfter > 0 {
		return fmt.Sprintf("too many requests, retry after %v", e.RetryAfter)
	}
	return "too many requests"
}

func (e *MismatchError) Error() string {
	if e.Piece < 0 {
		return fmt.Sprintf("content does not match %s", e.Digest)
	}
	return fmt.Sprintf("piece %d does not match %s", e.Piece, e.Digest)
}

// BlockedHeader marks a response that denies access to a blocked image. The registry proxy forwards such a response to
// the client instead of falling back to the registry.
const BlockedHeader = "Pullonce-Blocked"

// Errors that callers test for with errors.Is.
var (
	// ErrNotFound means that the blob, manifest or tag does not exist in the repository. If that could not be
	// determined, the error is ErrUnavailable.
	ErrNotFound = errors.New("not found")
	// ErrNameUnknown means that the repository does not exist, or that its upstream is not configured.
	ErrNameUnknown = errors.New("repository name not known")
	// ErrNameInvalid means that a repository name violates the OCI distribution specification.
	ErrNameInvalid = errors.New("invalid repository name")
	// ErrDigestInvalid means that a string is not a digest, or that its algorithm is not supported.
	ErrDigestInvalid = errors.New("invalid digest")
	// ErrTagInvalid means that a tag violates the OCI distribution specification.
	ErrTagInvalid = errors.New("invalid tag")
	// ErrManifestInvalid means that a manifest is malformed or does not match its media type.
	ErrManifestInvalid = errors.New("invalid manifest")
	// ErrUnauthorized means that credentials are missing or wrong.
	ErrUnauthorized = errors.New("authentication required")
	// ErrDenied means that the credentials are valid but do not permit the request.
	ErrDenied = errors.New("access denied")
	// ErrUnavailable means that the request got no usable response, and that a retry may succeed. A timeout or reset
	// may be specific to one network path, so the error is assumed to affect only this node unless it is also
	// ErrUpstreamFailed.
	ErrUnavailable = errors.New("upstream unavailable")
	// ErrUpstreamFailed is an ErrUnavailable that affects all nodes: the upstream returned a 5xx status, or accepted a
	// request and let it time out.
	ErrUpstreamFailed = fmt.Errorf("%w", ErrUnavailable)
	// ErrServerStatus is an ErrUpstreamFailed caused by a 408 or 5xx status. Such failures are fast, so it is worth
	// trying one more node.
	ErrServerStatus = fmt.Errorf("%w", ErrUpstreamFailed)
	// ErrUnreachable is an ErrUnavailable indicating that this node gets no response from the upstream, even to
	// GET /v2/.
	ErrUnreachable = fmt.Errorf("%w", ErrUnavailable)
	// ErrInconclusive marks a rejection that does not invalidate the farm's last known response, for example because
	// the upstream is rejecting all clients.
	ErrInconclusive = errors.New("inconclusive")
	// ErrUnsupported means that the farm cannot serve the request correctly. The client should fall back to the
	// upstream.
	ErrUnsupported = errors.New("unsupported")
	// ErrTooLarge means that content exceeds its size limit.
	ErrTooLarge = errors.New("too large")
	// ErrNoQuorum means that a hosted name cannot be resolved or changed because too few servers are available. The
	// caller may retry later.
	ErrNoQuorum = errors.New("the catalog has no quorum")
	// ErrCatalogLost means that hosted names are unavailable until an operator restores the catalog.
	ErrCatalogLost = errors.New("the catalog is lost")
)

// A FarmError is an ErrUnavailable that is not caused by an upstream. Its message identifies the responsible component
// and may be shown to clients.
type FarmError string

func (e FarmError) Error() string { return string(e) }

// Unwrap returns ErrUnavailable.
func (FarmError) Unwrap() error { return ErrUnavailable }

// Errors for blob redirects that a node does not follow. A client may still be able to follow them itself.
const (
	ErrInternalAddress FarmError = "the node blocked a connection to an internal address: " +
		"if you trust the registry, enable its private_redirects setting"
	ErrUnencryptedStorage FarmError = "the node blocked a redirect to a storage server that does not use TLS"
	ErrUntrustedStorage   FarmError = "the node does not trust the certificate of the registry's storage server: " +
		"set the registry's ca_file"
)

// IsRejectedRedirect reports whether err is ErrInternalAddress, ErrUnencryptedStorage or ErrUntrustedStorage.
func IsRejectedRedirect(err error) bool {
	return errors.Is(err, ErrInternalAddress) || errors.Is(err, ErrUnencryptedStorage) ||
		errors.Is(err, ErrUntrustedStorage)
}

// A StorageConnError indicates that this node got no response from the storage server or CDN to which the upstream
// redirected a request.
type StorageConnError struct {
	Host string // may be shown to clients, unlike the rest of a signed URL
	Err  error
}

func (e *StorageConnError) Error() string { return e.Summary() + ": " + e.Err.Error() }

// Summary returns a message for clients. It omits the cause, which may contain internal addresses.
func (e *StorageConnError) Summary() string {
	return fmt.Sprintf("the upstream's storage server %.200s cannot be reached", e.Host)
}

// Unwrap returns e.Err.
func (e *StorageConnError) Unwrap() error { return e.Err }

// A Scope describes how widely a failure applies, which determines what to try next.
type Scope int

// Error scopes returned by ScopeOf.
const (
	ScopeNode       Scope = iota // another node may succeed
	ScopeAddress                 // status 403; other credentials or another node may succeed
	ScopeRepository              // another repository or credential may succeed
	ScopeAll                     // the request fails on every node
)

// ScopeOf returns the scope of err, based on the sentinel error that it wraps.
func ScopeOf(err error) Scope {
	switch {
	case errors.Is(err, ErrUpstreamFailed):
		return ScopeAll
	case errors.Is(err, ErrUnavailable):
		return ScopeNode
	case errors.Is(err, ErrDenied):
		return ScopeAddress
	case errors.Is(err, ErrNotFound), errors.Is(err, ErrNameUnknown), errors.Is(err, ErrUnauthorized):
		return ScopeRepository
	}
	return ScopeAll
}

// IsDenial reports whether err is or wraps ErrUnauthorized or ErrDenied.
func IsDenial(err error) bool { return errors.Is(err, ErrUnauthorized) || errors.Is(err, ErrDenied) }

// IsRejection reports whether err means that the upstream denied access or did not find the content.
func IsRejection(err error) bool {
	return ScopeOf(err) == ScopeAddress || ScopeOf(err) == ScopeRepository
}

// A StatusError is an upstream 4xx response for which there is no more specific error. The status is forwarded to the
// client.
type StatusError struct {
	Status  int
	Message string // the upstream's message, if any; set only for anonymous requests
}

func (e *StatusError) Error() string {
	return fmt.Sprintf("the upstream responded with status %d", e.Status)
}

// IsPolicy reports whether the status indicates that the upstream forbids the content itself, as Harbor does with 412
// for a vulnerable image.
func (e *StatusError) IsPolicy() bool { return e.Status == 412 || e.Status == 451 }

// TooManyRequestsError indicates that the upstream's rate limit was exceeded.
type TooManyRequestsError struct {
	RetryAfter time.Duration // delay requested by the upstream, or 0
	// Bare is set if this node received a 429 that had no Retry-After header and did not report an exhausted quota.
	// Retrying such a request often succeeds.
	Bare bool
}

// MismatchError indicates that content does not match its digest.
type MismatchError struct {
	Digest Digest
	Piece  int // index of the corrupt piece, or -1 if the content was verified as a whole
}

// IsMismatch reports whether err is or wraps a *MismatchError.
func IsMismatch(err error) bool {
	_, ok := errors.AsType[*MismatchError](err)
	return ok
}
