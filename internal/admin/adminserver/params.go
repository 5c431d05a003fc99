package adminserver

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// boolParam returns the named query parameter as a bool, or false if it is missing.
func boolParam(r *http.Request, name string) (bool, error) {
	text := r.URL.Query().Get(name)
	if text == "" {
		return false, nil
	}
	value, err := strconv.ParseBool(text)
	if err != nil {
		return false, badRequest("%s must be true or false", name)
	}
	return value, nil
}

// durationParam returns the named query parameter as a duration, or fallback if it is missing. It returns an error if
// the value is outside the range [minValue, maxValue].
func durationParam(r *http.Request, name string, fallback, minValue, maxValue time.Duration) (time.Duration, error) {
	text := r.URL.Query().Get(name)
	if text == "" {
		return fallback, nil
	}
	value, err := time.ParseDuration(text)
	if err != nil || value < minValue || value > maxValue {
		return 0, badRequest("%s must be a duration from %v to %v", name, minValue, maxValue)
	}
	return value, nil
}

const maxIDBytes = 64

func nodeIDParam(r *http.Request) (string, error) {
	id := r.URL.Query().Get("id")
	if id == "" || len(id) > maxIDBytes || !utf8.ValidString(id) || strings.ContainsFunc(id, unicode.IsControl) {
		return "", badRequest("the 'id' parameter must be a node ID of at most %d bytes", maxIDBytes)
	}
	return id, nil
}

// maxBodyBytes limits the request bodies that are read into memory. It is enough for a user list, or for a p2pengine
// report with the maximum number of pinned tags.
const maxBodyBytes = 4 << 20

// readSmallBody returns the body of r. A body longer than maxBodyBytes is an error.
func readSmallBody(r *http.Request) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxBodyBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}
	if len(body) > maxBodyBytes {
		return nil, badRequest("the request body exceeds the limit of %d bytes", maxBodyBytes)
	}
	return body, nil
}

// readJSON decodes the body of r into v. It reads to EOF, because net/http cannot detect a client disconnect until the
// body has been consumed.
func readJSON(r *http.Request, v any) error {
	body, err := readSmallBody(r)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(body, v); err != nil {
		return badRequest("invalid request body: %s", adminapi.Truncate(err.Error()))
	}
	return nil
}
