package access

import "github.com/pullonce/pullonce/internal/oci"

// An UnauthorizedError asks the client for a credential, or for another one. errors.Is finds oci.ErrUnauthorized in it.
type UnauthorizedError struct {
	// Challenge is the value for WWW-Authenticate, such as `Bearer realm="…",service="…",scope="…"`. It is "" when the
	// client must not be asked, because it would send a credential that is meant for another registry.
	Challenge string
	// Message explains the refusal to people; it may be "".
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

// A DeniedError refuses a client and explains why. errors.Is finds oci.ErrDenied in it.
type DeniedError struct{ Message string }

func (e *DeniedError) Error() string { return oci.ErrDenied.Error() + ": " + e.Message }

// Unwrap returns oci.ErrDenied.
func (e *DeniedError) Unwrap() error { return oci.ErrDenied }
