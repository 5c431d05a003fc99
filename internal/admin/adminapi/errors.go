package adminapi

import (
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/pullonce/pullonce/internal/imageapi"
)

// Error describes a failed API request. The server sends it in an ErrorResponse, and the client returns it as an error.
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

// An UndoError means that a backup was not restored, because the servers have a later catalog that differs from it.
type UndoError struct {
	Changes []string // what the restore would undo, such as "pin docker.io/team/web:stable"
}

// maxListedChanges limits how many changes the message of an UndoError lists.
const maxListedChanges = 100

func (e *UndoError) Error() string {
	listed := strings.Join(e.Changes[:min(len(e.Changes), maxListedChanges)], ", ")
	if more := len(e.Changes) - maxListedChanges; more > 0 {
		listed += fmt.Sprintf(" and %d more", more)
	}
	return "the servers have a newer catalog, so the backup would undo changes to: " + listed +
		"; omit the backup to keep the newer catalog, unless an attacker may have changed it"
}

// Errors that an adminserver.Backend may return. The server maps each to an API error code.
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
	// ErrNoResponse means that the image was not found, but an unreachable host may have it.
	ErrNoResponse = imageapi.ErrNoResponse
	// ErrUnknownID means that no token, node or user has the given id.
	ErrUnknownID = errors.New("unknown")
)

// maxErrorBytes limits the length of an error message in a document.
const maxErrorBytes = 300

// Truncate shortens text that exceeds 300 bytes and appends "...". It never splits a UTF-8 sequence.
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
