package adminserver

import (
	"context"
	"net/http"
	"time"
)

// deadlineHeader holds the time after which a change must not begin, in RFC 3339 format and by the node's clock.
const deadlineHeader = "Pullonce-Deadline"

// checkDeadline returns an error if the request's deadline has passed. Such a request may have waited in a browser, a
// tunnel or a suspended node until long after the operator gave up. The deadline is zero if the request has none.
func checkDeadline(r *http.Request) (time.Time, error) {
	text := r.Header.Get(deadlineHeader)
	if text == "" {
		return time.Time{}, nil
	}

	deadline, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return time.Time{}, badRequest("the %s header must be a time in RFC 3339 format", deadlineHeader)
	}
	if !time.Now().Before(deadline) {
		return deadline, newError(http.StatusRequestTimeout, codeTooLate,
			"the request reached the node too late, so nothing was changed")
	}
	return deadline, nil
}

// reachInTime checks that the node with the given ID responds before the request's deadline, if there is one. Call it
// before forwarding a change, because a suspended node would make the change whenever it resumes.
func (h *Handler) reachInTime(ctx context.Context, r *http.Request, id string) error {
	deadline, err := checkDeadline(r)
	if err != nil || deadline.IsZero() {
		return err
	}

	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	_, err = h.node.DrainProgress(ctx, id)
	if !time.Now().Before(deadline) {
		return newError(http.StatusRequestTimeout, codeTooLate,
			"the host did not respond in time, so nothing was changed")
	}
	return err
}
