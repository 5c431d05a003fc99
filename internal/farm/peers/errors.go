package peers

import (
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

type errorCode struct {
	err  error
	code peerspb.Error_Code
}

var errorCodes = []errorCode{
	{oci.ErrNotFound, peerspb.Error_CODE_NOT_FOUND},
	{oci.ErrNameUnknown, peerspb.Error_CODE_NAME_UNKNOWN},
	{oci.ErrUnauthorized, peerspb.Error_CODE_UNAUTHORIZED},
	{oci.ErrDenied, peerspb.Error_CODE_DENIED},
	{oci.ErrUnsupported, peerspb.Error_CODE_UNSUPPORTED},
	{oci.ErrTooLarge, peerspb.Error_CODE_TOO_LARGE},
	{oci.ErrManifestInvalid, peerspb.Error_CODE_MANIFEST_INVALID},
	{oci.ErrInternalAddress, peerspb.Error_CODE_INTERNAL_ADDRESS},
	{oci.ErrUnencryptedStorage, peerspb.Error_CODE_PLAIN_STORAGE},
	{oci.ErrUntrustedStorage, peerspb.Error_CODE_UNTRUSTED_STORAGE},
	{oci.ErrUnreachable, peerspb.Error_CODE_UNREACHABLE},
	{oci.ErrServerStatus, peerspb.Error_CODE_SERVER_STATUS},
	{oci.ErrUpstreamFailed, peerspb.Error_CODE_UPSTREAM_FAILED},
	{oci.ErrUnavailable, peerspb.Error_CODE_UNAVAILABLE},
}

// EncodeError converts err to its wire form, which the peer decodes with DecodeError. Unrecognized errors are encoded
// as "unavailable", so that the peer can fail over to another node.
func EncodeError(err error) *peerspb.Error {
	e := &peerspb.Error{Code: peerspb.Error_CODE_UNAVAILABLE, Text: err.Error()}
	e.Inconclusive = errors.Is(err, oci.ErrInconclusive)

	if status, ok := errors.AsType[*oci.StatusError](err); ok {
		e.Code = peerspb.Error_CODE_STATUS
		e.Status = int32(status.Status)
		e.Text = status.Message
		return e
	}
	if many, ok := errors.AsType[*oci.TooManyRequestsError](err); ok {
		e.Code = peerspb.Error_CODE_TOO_MANY_REQUESTS
		e.RetryAfterMs = many.RetryAfter.Milliseconds()
		return e
	}
	if _, ok := errors.AsType[*oci.MismatchError](err); ok {
		e.Code = peerspb.Error_CODE_MISMATCH
		return e
	}
	if fault, ok := errors.AsType[oci.FarmError](err); ok && !oci.IsRejectedRedirect(err) {
		e.InFarm = true
		e.Text = fault.Error()
		return e
	}

	for _, c := range errorCodes {
		if errors.Is(err, c.err) {
			e.Code = c.code
			return e
		}
	}
	return e
}

// DecodeError converts an error received from a peer back into an oci error, such as oci.ErrNotFound. Unknown codes
// become oci.ErrUnavailable. peer is the host name to use in the message, and d is the digest to report in an
// *oci.MismatchError.
func DecodeError(e *peerspb.Error, peer string, d oci.Digest) error {
	err := decodeError(e, peer, d)
	if e.GetInconclusive() {
		return fmt.Errorf("%w (%w)", err, oci.ErrInconclusive)
	}
	return err
}

func decodeError(e *peerspb.Error, peer string, d oci.Digest) error {
	switch e.GetCode() {
	case peerspb.Error_CODE_STATUS:
		if status := int(e.GetStatus()); status >= 400 && status < 500 { // 4xx only, so a peer cannot report success
			return &oci.StatusError{Status: status, Message: fmt.Sprintf("%.500s", e.GetText())}
		}
	case peerspb.Error_CODE_TOO_MANY_REQUESTS:
		return &oci.TooManyRequestsError{RetryAfter: time.Duration(e.GetRetryAfterMs()) * time.Millisecond}
	case peerspb.Error_CODE_MISMATCH:
		return &oci.MismatchError{Digest: d, Piece: -1}
	}

	if e.GetInFarm() {
		return oci.FarmError(fmt.Sprintf("node %s reported %.200q", peer, e.GetText()))
	}

	for _, c := range errorCodes {
		if c.code == e.GetCode() {
			return fmt.Errorf("%s reported: %w", peer, c.err)
		}
	}
	return fmt.Errorf("%s reported %.200q: %w", peer, e.GetText(), oci.ErrUnavailable)
}
