package adminserver

import (
	"net/http"
	"time"
)

// deadlineHeader holds the time after which a change must not begin, in RFC 3339 format and by the node's clock.
const deadlineHeader = "Pullonce-Deadline"

// unlessLate wraps a serveFunc so that it rejects a request whose deadline has passed. Such a request may have waited
// in a browser, a tunnel or a suspended node until long after the operator gave up.
func unlessLate(serve serveFunc) serveFunc {
	return func(w http.ResponseWriter, r *http.Request) error {
		text := r.Header.Get(deadlineHeader)
		if text == "" {
			return serve(w, r)
		}

		deadline, err := time.Parse(time.RFC3339, text)
		if err != nil {
			return badRequest("the %s header must be a time in RFC 3339 format", deadlineHeader)
		}
		if time.Now().After(deadline) {
			return newError(http.StatusRequestTimeout, codeTooLate,
				"the request reached the node too late, so nothing was changed")
		}
		return serve(w, r)
	}
}
