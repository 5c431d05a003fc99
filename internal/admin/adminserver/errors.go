package adminserver

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"regexp"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	codeBadBackup      = "bad_backup"
	codeBadRequest     = "bad_request"
	codeBusy           = "busy"
	codeFailed         = "failed"
	codeForbidden      = "forbidden"
	codeInternal       = "internal"
	codeMethod         = "method_not_allowed"
	codeNoFarm         = "no_farm"
	codeNoQuorum       = "no_quorum"
	codeNoSuchEndpoint = "no_such_endpoint"
	codeNotReady       = adminapi.CodeNotReady
	codeQuorum         = "has_quorum"
	codeNotServer      = "not_server"
	codeRefused        = "refused"
	codeTimeout        = "timeout"
	codeTooLate        = "too_late"
	codeUnauthorized   = "unauthorized"
	codeNotFound       = "not_found"
	codeUnreachable    = "unreachable"
	codeWrongHost      = "wrong_host"
)

func newError(status int, code, message string) *adminapi.Error {
	return &adminapi.Error{Status: status, Code: code, Message: message}
}

func forbidden(message string) error { return newError(http.StatusForbidden, codeForbidden, message) }

func badRequest(format string, args ...any) *adminapi.Error {
	return newError(http.StatusBadRequest, codeBadRequest, fmt.Sprintf(format, args...))
}

// backendErrors maps known Backend errors to HTTP statuses and API error codes.
var backendErrors = []struct {
	err    error
	status int
	code   string
}{
	{adminapi.ErrNotReady, http.StatusServiceUnavailable, codeNotReady},
	{adminapi.ErrNoQuorum, http.StatusServiceUnavailable, codeNoQuorum},
	{adminapi.ErrHasQuorum, http.StatusConflict, codeQuorum},
	{adminapi.ErrBadBackup, http.StatusBadRequest, codeBadBackup},
	{adminapi.ErrNoFarm, http.StatusNotFound, codeNoFarm},
	{adminapi.ErrUnknownID, http.StatusNotFound, codeNotFound},
	{adminapi.ErrNotServer, http.StatusForbidden, codeNotServer},
	{errNoPermission, http.StatusForbidden, codeForbidden},
	{adminapi.ErrRefused, http.StatusConflict, codeRefused},
	{adminapi.ErrInvalid, http.StatusBadRequest, codeBadRequest},
	{adminapi.ErrNoResponse, http.StatusGatewayTimeout, codeTimeout}, // also matches ErrNotFound, so must come first
	{oci.ErrNotFound, http.StatusNotFound, codeNotFound},
}

// redundantPrefix matches message prefixes that only repeat the error code.
var redundantPrefix = regexp.MustCompile(
	"^(" + adminapi.ErrRefused.Error() + "|" + adminapi.ErrUnknownID.Error() + "): ")

// toError converts err into the API error that the client receives. An unknown error becomes status 500, and its
// message is not sent.
func toError(err error) *adminapi.Error {
	if e, ok := errors.AsType[*adminapi.Error](err); ok {
		return e
	}
	if _, ok := errors.AsType[*adminapi.UndoError](err); ok { // its list must not be truncated
		code := codeRefused
		if errors.Is(err, adminapi.ErrHasQuorum) {
			code = codeQuorum
		}
		return newError(http.StatusConflict, code, strings.ReplaceAll(err.Error(), "\n", "; "))
	}

	for _, known := range backendErrors {
		if errors.Is(err, known.err) {
			message := redundantPrefix.ReplaceAllString(err.Error(), "")
			return newError(known.status, known.code, adminapi.Truncate(message))
		}
	}

	if errors.Is(err, context.DeadlineExceeded) {
		return newError(http.StatusGatewayTimeout, codeTimeout, "the node did not respond in time")
	}
	return newError(http.StatusInternalServerError, codeInternal, "internal error; see the node's log for details")
}

// respondError sends err as a JSON error response. It does nothing when the client has disconnected. Unrecognized
// errors are also logged.
func (h *Handler) respondError(w http.ResponseWriter, r *http.Request, err error) {
	if r.Context().Err() != nil {
		return
	}
	e := toError(err)
	if e.Code == codeInternal {
		h.log.LogAttrs(r.Context(), slog.LevelError, "admin request failed", slog.String("path", r.URL.Path),
			slog.Any("error", err))
	}
	writeJSON(w, e.Status, adminapi.ErrorResponse{Error: e})
}
