package wire

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// ContextError returns context.Cause(ctx) if ctx is done, and err otherwise. As an exception, an oci.FarmError is
// always returned unchanged, because it identifies the source of the failure.
func ContextError(ctx context.Context, err error) error {
	_, isFarmError := errors.AsType[oci.FarmError](err)
	if cause := context.Cause(ctx); cause != nil && !isFarmError {
		return cause
	}
	return err
}

// Error codes from the OCI distribution specification, with Docker's extensions.
const (
	CodeBlobUnknown         = "BLOB_UNKNOWN"
	CodeDenied              = "DENIED"
	CodeDigestInvalid       = "DIGEST_INVALID"
	CodeManifestInvalid     = "MANIFEST_INVALID"
	CodeManifestUnknown     = "MANIFEST_UNKNOWN"
	CodeNameInvalid         = "NAME_INVALID"
	CodeNameUnknown         = "NAME_UNKNOWN"
	CodePageInvalid         = "PAGINATION_NUMBER_INVALID"
	CodeRangeInvalid        = "RANGE_INVALID"
	CodeSizeInvalid         = "SIZE_INVALID"
	CodeTagInvalid          = "TAG_INVALID"
	CodeTooMany             = "TOOMANYREQUESTS"
	CodeUnauthorized        = "UNAUTHORIZED"
	CodeUnavailable         = "UNAVAILABLE"
	CodeUnknown             = "UNKNOWN"
	CodeUploadInvalid       = "BLOB_UPLOAD_INVALID"
	CodeUploadUnknown       = "BLOB_UPLOAD_UNKNOWN"
	CodeManifestBlobUnknown = "MANIFEST_BLOB_UNKNOWN"
	CodeUnsupported         = "UNSUPPORTED"
)

// Error is a Registry API error response, with an HTTP status and an error code.
type Error struct {
	Status     int
	Code       string
	Message    string
	Detail     string        // the offending part of the request; never internal information
	RetryAfter time.Duration // if zero, the Retry-After header is omitted
	Blocked    bool          // whether to set oci.BlockedHeader
	// Challenge is the WWW-Authenticate header, or "".
	Challenge string
	// UnknownUpstream is set to the upstream's name if the request was for an unconfigured upstream.
	UnknownUpstream string
}

// NewError returns an Error without details.
func NewError(status int, code, message string) *Error {
	return &Error{Status: status, Code: code, Message: message}
}

func (f *Error) Error() string { return fmt.Sprintf("%s: %s %s", f.Code, f.Message, f.Detail) }

// ErrNoFirstByte is the cancellation cause when a request times out without progress.
var ErrNoFirstByte = fmt.Errorf("timed out waiting for data: %w", oci.ErrUnavailable)

// ErrorFor converts err into a response for the client. If err wraps an *Error, ErrorFor returns that Error.
// Unrecognized errors become status 500 without details. The request kind k determines the error code of a 404
// response.
func ErrorFor(err error, k Kind) *Error {
	if f, ok := errors.AsType[*Error](err); ok {
		return f
	}
	if limit, ok := errors.AsType[*oci.TooManyRequestsError](err); ok {
		return &Error{
			Status:     http.StatusTooManyRequests,
			Code:       CodeTooMany,
			Message:    "upstream rate limit exceeded",
			RetryAfter: max(limit.RetryAfter, time.Second),
		}
	}

	if _, ok := errors.AsType[*oci.MismatchError](err); ok {
		return NewError(http.StatusBadGateway, CodeUnknown, "data from the upstream does not match the digest")
	}
	if statusErr, ok := errors.AsType[*oci.StatusError](err); ok {
		return NewError(statusErr.Status, CodeDenied, cmp.Or(statusErr.Message, statusErr.Error()))
	}
	if f := accessResponse(err); f != nil {
		return f
	}

	for _, row := range errorTable {
		if errors.Is(err, row.is) {
			return row.response.withCause(err)
		}
	}
	if errors.Is(err, oci.ErrNotFound) {
		return NotFound(k)
	}

	return NewError(http.StatusInternalServerError, CodeUnknown, "internal error")
}

// accessResponse converts an error of package auth into a response: 401 when the client must log in, 403 when access
// is denied, and 429 after too many logins. It returns nil for any other error.
func accessResponse(err error) *Error {
	if unauthorized, ok := errors.AsType[*auth.UnauthorizedError](err); ok {
		return &Error{
			Status:    http.StatusUnauthorized,
			Code:      CodeUnauthorized,
			Challenge: unauthorized.Challenge,
			Message:   cmp.Or(unauthorized.Message, "authentication required"),
		}
	}

	if denied, ok := errors.AsType[*auth.DeniedError](err); ok {
		return &Error{
			Status:  http.StatusForbidden,
			Code:    CodeDenied,
			Message: denied.Message,
			Blocked: denied.Blocked,
		}
	}

	if many, ok := errors.AsType[*auth.TooManyLoginsError](err); ok {
		return &Error{
			Status:     http.StatusTooManyRequests,
			Code:       CodeTooMany,
			Message:    "too many login attempts have failed or are in progress",
			RetryAfter: max(many.RetryAfter, time.Second),
		}
	}

	return nil
}

// errorTable maps errors to responses. The first match applies.
var errorTable = []struct {
	is       error
	response *Error
}{
	{oci.ErrNameInvalid, NewError(http.StatusBadRequest, CodeNameInvalid, "invalid repository name")},
	{oci.ErrDigestInvalid, NewError(http.StatusBadRequest, CodeDigestInvalid, "invalid digest")},
	{oci.ErrTagInvalid, NewError(http.StatusBadRequest, CodeTagInvalid, "invalid tag")},
	{oci.ErrNameUnknown, NewError(http.StatusNotFound, CodeNameUnknown, "repository name not known to the registry")},
	{
		oci.ErrUnauthorized,
		NewError(http.StatusUnauthorized, CodeUnauthorized,
			"the upstream requires authentication; pull from it directly"),
	},
	{oci.ErrDenied, NewError(http.StatusForbidden, CodeDenied, "access to the resource is denied")},
	{oci.ErrTooLarge, NewError(http.StatusRequestEntityTooLarge, CodeSizeInvalid, "registry size limit exceeded")},
	{
		oci.ErrManifestInvalid,
		NewError(http.StatusBadGateway, CodeManifestInvalid, "the upstream's manifest is invalid"),
	},
	// Use 404 rather than 5xx so that the client falls back to the upstream instead of retrying.
	{oci.ErrUnsupported, NewError(http.StatusNotFound, CodeUnsupported, "not supported by this mirror")},
	{oci.ErrCatalogLost, catalogLost},
	{oci.ErrNoQuorum, noQuorum},
	{ErrNoFirstByte, upstreamTimeout},
	{oci.ErrUpstreamFailed, upstreamFailed},
	{oci.ErrUnavailable, upstreamUnavailable},
	{context.DeadlineExceeded, upstreamUnavailable},
	{context.Canceled, upstreamUnavailable},
}

// upstreamUnavailable omits Retry-After, because some clients would wait and retry instead of falling back to the
// upstream.
var upstreamUnavailable = NewError(http.StatusServiceUnavailable, CodeUnavailable, "the upstream cannot be reached")

var upstreamFailed = NewError(http.StatusServiceUnavailable, CodeUnavailable,
	"the upstream returned an error or did not complete the request")

var upstreamTimeout = NewError(http.StatusServiceUnavailable, CodeUnavailable,
	"the upstream did not send any data in time")

// withCause avoids blaming the upstream registry for a failure elsewhere. If f describes an upstream failure but err is
// an oci.FarmError or an *oci.StorageConnError, the result has that error's message. Otherwise it returns f.
func (f *Error) withCause(err error) *Error {
	if !f.isUpstreamFailure() {
		return f
	}

	if fault, ok := errors.AsType[oci.FarmError](err); ok {
		return NewError(f.Status, f.Code, fault.Error())
	}
	if storage, ok := errors.AsType[*oci.StorageConnError](err); ok {
		return NewError(f.Status, f.Code, storage.Summary())
	}
	return f
}

func (f *Error) isUpstreamFailure() bool {
	return f == upstreamUnavailable || f == upstreamFailed || f == upstreamTimeout
}

// WithUpstream returns a copy of f whose message includes the upstream's name. It returns f itself if upstream is empty
// or f does not describe an upstream failure.
func (f *Error) WithUpstream(upstream string) *Error {
	if !f.isUpstreamFailure() || upstream == "" {
		return f
	}
	named := *f
	named.Message = strings.Replace(f.Message, "the upstream", upstream, 1)
	return &named
}

// NotFound returns the 404 response for the given kind of request, such as BLOB_UNKNOWN for a blob.
func NotFound(k Kind) *Error {
	switch k {
	case KindUpload:
		return NewError(http.StatusNotFound, CodeUploadUnknown, "upload unknown to registry")
	case KindBlob:
		return NewError(http.StatusNotFound, CodeBlobUnknown, "blob unknown to registry")
	case KindTags:
		return NewError(http.StatusNotFound, CodeNameUnknown, "repository name not known to registry")
	default:
		return NewError(http.StatusNotFound, CodeManifestUnknown, "manifest unknown to registry")
	}
}

// BadRequest returns a 400 response. detail is the invalid part of the request.
func BadRequest(code, message, detail string) error {
	return &Error{Status: http.StatusBadRequest, Code: code, Message: message, Detail: detail}
}

// maxShownName limits the length of an upstream's name in an error message.
const maxShownName = 100

// unknownUpstreamResponse returns a 404 error for an upstream that is not configured. Because name is untrusted input,
// the message includes it only if it looks like a host name.
func unknownUpstreamResponse(name string) error {
	isInvalid := func(r rune) bool {
		letter := r >= 'a' && r <= 'z'
		digit := r >= '0' && r <= '9'
		return !letter && !digit && !strings.ContainsRune(".-_:[]", r)
	}
	if name == "" || len(name) > maxShownName || strings.ContainsFunc(name, isInvalid) {
		name = "the requested registry"
	}

	return &Error{
		Status:          http.StatusNotFound,
		Code:            CodeNameUnknown,
		UnknownUpstream: name,
		Message:         name + " is not configured as an upstream on this node",
	}
}

type errorBody struct {
	Errors []errorEntry `json:"errors"`
}

type errorEntry struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Detail  any    `json:"detail"`
}

// clientsThatWait lists the User-Agent prefixes of clients built on containers/image. These clients honour Retry-After
// and retry several times before falling back to the upstream.
var clientsThatWait = []string{"containers/", "podman/", "skopeo/", "buildah/", "cri-o/"}

// ForClient returns the response to send to the client with the given User-Agent. It does not modify f.
//
// Clients such as Podman wait and retry before falling back to the upstream. To shorten their wait, ForClient caps
// Retry-After at one second. It also adds the header to a 429 response that lacks it, because these clients' default
// delay is much longer. Other clients receive f unchanged.
func (f *Error) ForClient(userAgent string) *Error {
	isBare := f.Status == http.StatusTooManyRequests && f.RetryAfter == 0 // without Retry-After, clients wait 30 s
	if f.RetryAfter <= time.Second && !isBare {
		return f
	}

	name := strings.ToLower(userAgent)
	for _, client := range clientsThatWait {
		if strings.HasPrefix(name, client) {
			short := *f
			short.RetryAfter = time.Second
			return &short
		}
	}
	return f
}

// Write sends f as an HTTP response with a JSON body, ignoring write errors. It must be called before anything else is
// written to w.
func (f *Error) Write(w http.ResponseWriter) {
	entry := errorEntry{Code: f.Code, Message: escapeControls(f.Message)}
	if f.Detail != "" {
		entry.Detail = escapeControls(f.Detail)
	}
	body, err := json.Marshal(errorBody{Errors: []errorEntry{entry}})
	if err != nil {
		panic(err) // marshalling strings cannot fail
	}

	header := w.Header()
	header.Set("Content-Type", "application/json; charset=utf-8")
	header.Set("Content-Length", strconv.Itoa(len(body)))
	if f.RetryAfter > 0 {
		header.Set("Retry-After", strconv.Itoa(int(math.Ceil(f.RetryAfter.Seconds()))))
	}
	if f.Blocked {
		header.Set(oci.BlockedHeader, "true")
	}

	w.WriteHeader(f.Status)
	_, _ = w.Write(body)
}

// escapeControls replaces control and formatting characters with Go escape sequences. A message may come from an
// upstream, and engines print it to a terminal after they have removed JSON's own escapes.
func escapeControls(text string) string {
	var out strings.Builder
	for _, r := range text {
		if unicode.IsGraphic(r) {
			out.WriteRune(r)
		} else {
			out.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return out.String()
}

// NoQuorumRetryAfter is the Retry-After delay when the catalog has no quorum. It is longer than a leader election.
const NoQuorumRetryAfter = 5 * time.Second

// noQuorum is the response to pushes and tag lookups while the catalog has no leader.
var noQuorum = &Error{
	Status:     http.StatusServiceUnavailable,
	Code:       CodeUnavailable,
	Message:    "the farm's catalog has no quorum, so hosted images cannot be pushed, deleted or looked up by tag",
	RetryAfter: NoQuorumRetryAfter,
}

var catalogLost = &Error{
	Status:     http.StatusServiceUnavailable,
	Code:       CodeUnavailable,
	RetryAfter: NoQuorumRetryAfter,
	Message: "the farm has lost its catalog; hosted images are unavailable until an operator restores it " +
		"(see p2pctl status)",
}
