package auth

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// An UnauthorizedError reports that the client's credential is missing or was not accepted. It wraps
// oci.ErrUnauthorized.
type UnauthorizedError struct {
	// Challenge is the value of the WWW-Authenticate header. It is left empty to avoid prompting a client that uses the
	// farm as a mirror, because that client would send the farm its upstream credentials.
	Challenge string
	// Message is an optional human-readable explanation.
	Message string
}

func (e *UnauthorizedError) Error() string {
	if e.Message == "" {
		return oci.ErrUnauthorized.Error()
	}
	return oci.ErrUnauthorized.Error() + ": " + e.Message
}

// Unwrap returns oci.ErrUnauthorized.
func (e *UnauthorizedError) Unwrap() error { return oci.ErrUnauthorized }

// A DeniedError reports why a request was denied. It wraps oci.ErrDenied.
type DeniedError struct {
	Message string
	Blocked bool // the operator has blocked the content for all clients
}

func (e *DeniedError) Error() string { return oci.ErrDenied.Error() + ": " + e.Message }

// Unwrap returns oci.ErrDenied.
func (e *DeniedError) Unwrap() error { return oci.ErrDenied }

// A TooManyLoginsError reports that a login attempt was rate-limited, because too many attempts are pending or have
// failed. The credentials were not checked.
type TooManyLoginsError struct{ RetryAfter time.Duration }

func (e *TooManyLoginsError) Error() string {
	return fmt.Sprintf("too many login attempts have failed or are in progress: try again in %v", e.RetryAfter)
}
