package adminapi

import (
	"errors"
	"unicode/utf8"

	"github.com/pullonce/pullonce/internal/imageapi"
)

// Error is an error response of the API. The server encodes it, and the client returns it.
type Error struct {
	Status  int    `json:"-"` // HTTP status
	Code    string `json:"code"`
	Message string `json:"message"`
}

func (e *Error) Error() string { return e.Message }

// ErrorResponse is the JSON document that carries an Error.
type ErrorResponse struct {
	Error *Error `json:"error"`
}

// Errors of an adminserver.Backend that have their own error code in the API.
var (
	// ErrNoQuorum means that too few catalog voters are reachable.
	ErrNoQuorum = errors.New("the catalog has no quorum")
	// ErrHasQuorum means that a restore was rejected because the catalog still works.
	ErrHasQuorum = errors.New("the catalog has a quorum, so it was not replaced")
	// ErrBadBackup means that the data is not a backup, or is damaged or incomplete.
	ErrBadBackup = errors.New("invalid or incomplete catalog backup")
	// ErrNoFarm means that this node has not joined a farm yet.
	ErrNoFarm = errors.New("this node does not belong to a farm yet")
	// ErrRefused means that the farm's or node's current state does not allow the change. The message gives the reason.
	ErrRefused = imageapi.ErrRefused
	// ErrNotServer means that the operation is only allowed on a server.
	ErrNotServer = imageapi.ErrNotServer
	// ErrInvalid means that the request is invalid. The message gives the reason.
	ErrInvalid = imageapi.ErrInvalid
	// ErrNoResponse means that a host that may have the image is unreachable.
	ErrNoResponse = imageapi.ErrNoResponse
	// ErrUnknownID means that no token, node or user has the given id.
	ErrUnknownID = errors.New("unknown")
)

// maxErrorBytes limits the length of an error message in a document.
const maxErrorBytes = 300

// Truncate shortens text to at most 300 bytes and appends "...", without splitting a UTF-8 sequence. It returns shorter
// text unchanged.
func Truncate(text string) string {
	if len(text) <= maxErrorBytes {
		return text
	}
	end := maxErrorBytes
	for end > 0 && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + "..."
}
