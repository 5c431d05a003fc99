package adminserver

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// isStrict reports whether unknown parameters and fields in r are errors. Ignoring a misspelled option could cause an
// unintended change. Requests from p2pengine are exempt, because it can be newer than the node.
func isStrict(r *http.Request) bool {
	return r.Method == http.MethodPost && !strings.HasPrefix(r.URL.Path, "/v1/engine")
}

// checkQuery returns an error if the query of r is malformed, or if it has a repeated or unknown parameter.
func checkQuery(r *http.Request, known []string) error {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return badRequest("invalid query: %v", err)
	}

	for _, name := range slices.Sorted(maps.Keys(query)) {
		if !slices.Contains(known, name) {
			return badRequest("unknown parameter %q", adminapi.Truncate(name))
		}
		if len(query[name]) > 1 {
			return badRequest("parameter %q must not be repeated", name)
		}
	}
	return nil
}

// boolParam returns the named query parameter as a bool, or false if it is missing.
func boolParam(r *http.Request, name string) (bool, error) {
	query := r.URL.Query()
	if !query.Has(name) {
		return false, nil
	}
	value, err := strconv.ParseBool(query.Get(name))
	if err != nil {
		return false, badRequest("%s must be true or false", name)
	}
	return value, nil
}

// durationParam returns the named query parameter as a duration, or fallback if it is missing. It returns an error if
// the value is outside the range [minValue, maxValue].
func durationParam(r *http.Request, name string, fallback, minValue, maxValue time.Duration) (time.Duration, error) {
	query := r.URL.Query()
	if !query.Has(name) {
		return fallback, nil
	}
	value, err := time.ParseDuration(query.Get(name))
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
	body, err := io.ReadAll(io.LimitReader(textfile.NewReader(r.Body), maxBodyBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}
	if len(body) > maxBodyBytes {
		return nil, badRequest("the request body exceeds the limit of %d bytes", maxBodyBytes)
	}
	return body, nil
}

// readJSON decodes the body of r into v. It reads to EOF, because net/http cannot detect a client disconnect until the
// body has been consumed. Unknown fields are errors if isStrict(r) is true.
func readJSON(r *http.Request, v any) error {
	body, err := readSmallBody(r)
	if err != nil {
		return err
	}

	decoder := json.NewDecoder(bytes.NewReader(body))
	if isStrict(r) {
		decoder.DisallowUnknownFields()
	}
	if err := decoder.Decode(v); err != nil {
		return badRequest("invalid request body: %s", adminapi.Truncate(err.Error()))
	}
	if rest := body[decoder.InputOffset():]; len(bytes.TrimSpace(rest)) > 0 {
		return badRequest("invalid request body: unexpected data after the JSON value")
	}
	return nil
}
