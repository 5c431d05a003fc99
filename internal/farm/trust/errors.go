package trust

import (
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Errors with which the farm refuses a certificate. A retry does not help. Each text tells the operator what to do.
var (
	ErrBadToken     = errors.New("the farm has no such token: it was mistyped, has expired long ago, or was revoked; make another with p2pctl token create")
	ErrTokenExpired = errors.New("the token has expired; make another with p2pctl token create")
	ErrTokenUsedUp  = errors.New("as many nodes as allowed have used the token, or this id has used it before; make another with p2pctl token create")
	ErrRevoked      = errors.New("the node is revoked; p2pctl node readmit lets it join again")
	ErrIDTaken      = errors.New("the node's id belongs to another key: give the node another id, or, if its data directory was lost, let it join again with p2pctl node readmit")
	ErrTooOld       = errors.New("the certificate expired so long ago that it cannot be renewed; join again with a token")
	ErrBadRequest   = errors.New("the farm does not sign such a certificate request")
	ErrNoRegistry   = errors.New("only trusted nodes get a certificate for their registry: trust the node with p2pctl node trust, or give it a certificate in registry.tls.cert_file")
)

// Errors of replies that neither grant nor refuse a certificate. The caller can retry.
var (
	errBusy       = errors.New("the farm does not answer now")
	errCannotSign = errors.New("this node cannot issue certificates")
	errStarting   = errors.New("the voter has just started and needs a quorum of the catalog to learn which nodes are revoked")
)

// statuses maps errors to the status of a reply and to the reason under which a join server counts them.
var statuses = []struct {
	err    error
	status trustpb.Status
	final  bool // asking again, or another node, does not help
	reason handshake.Reason
}{
	{ErrBadToken, trustpb.Status_STATUS_BAD_TOKEN, true, handshake.BadToken},
	{ErrTokenExpired, trustpb.Status_STATUS_TOKEN_EXPIRED, true, handshake.BadToken},
	{ErrTokenUsedUp, trustpb.Status_STATUS_TOKEN_USED_UP, true, handshake.BadToken},
	{ErrRevoked, trustpb.Status_STATUS_REVOKED, true, handshake.Revoked},
	{ErrIDTaken, trustpb.Status_STATUS_ID_TAKEN, true, handshake.BadRequest},
	{ErrTooOld, trustpb.Status_STATUS_TOO_OLD, true, handshake.Expired},
	{ErrBadRequest, trustpb.Status_STATUS_BAD_REQUEST, true, handshake.BadRequest},
	{ErrNoRegistry, trustpb.Status_STATUS_NOT_TRUSTED, true, handshake.BadRequest},
	{errCannotSign, trustpb.Status_STATUS_CANNOT_SIGN, false, ""},
	{errStarting, trustpb.Status_STATUS_STARTING, false, ""},
	{errBusy, trustpb.Status_STATUS_BUSY, false, handshake.BadToken}, // only a flood of wrong tokens causes it
}

// isFinal reports whether err is a refusal by the farm, such as ErrBadToken or ErrRevoked. Then neither a retry nor another
// node helps. It returns false for nil and unknown errors.
func isFinal(err error) bool {
	for _, s := range statuses {
		if errors.Is(err, s.err) {
			return s.final
		}
	}
	return false
}

// statusOf returns the status of an error, and STATUS_OK for nil. Errors without a status give STATUS_BUSY: their text is
// not for strangers.
func statusOf(err error) trustpb.Status {
	if err == nil {
		return trustpb.Status_STATUS_OK
	}
	for _, s := range statuses {
		if errors.Is(err, s.err) {
			return s.status
		}
	}
	return trustpb.Status_STATUS_BUSY
}

// statusError returns the error that belongs to a status, such as ErrRevoked, and nil for STATUS_OK. An unknown status
// gives errBusy, after which the request is tried again.
func statusError(status trustpb.Status) error {
	if status == trustpb.Status_STATUS_OK {
		return nil
	}
	for _, s := range statuses {
		if s.status == status {
			return s.err
		}
	}
	return fmt.Errorf("%w: status %d", errBusy, status)
}

// undecidedError returns the error for a reply without a decision. A refusal is ignored: only the farm's CA can refuse,
// and it signs its decisions.
func undecidedError(status trustpb.Status) error {
	if err := statusError(status); errors.Is(err, errCannotSign) || errors.Is(err, errStarting) {
		return err
	}
	return errBusy
}
