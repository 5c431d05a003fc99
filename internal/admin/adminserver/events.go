package adminserver

import (
	"cmp"
	"context"
	"net/http"
	"os/user"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
)

// Events gives access to the record of the farm's changes.
type Events interface {
	// Record stores the event for a change that the Handler has made. It needs no quorum.
	Record(ctx context.Context, e audit.Event)
	// Events returns the events that q selects. It may return ErrInvalid or ErrNotServer.
	Events(ctx context.Context, q adminapi.EventQuery) (adminapi.EventList, error)
}

// record records a change, unless it has failed. It returns failure.
func (h *Handler) record(ctx context.Context, e audit.Event, failure error) error {
	if failure == nil && h.cfg.Events != nil {
		h.cfg.Events.Record(ctx, e)
	}
	return failure
}

func (h *Handler) listEvents(ctx context.Context, r *http.Request) (_ adminapi.Response, err error) {
	if err := checkQuery(r, []string{"image", "user", "since", "limit"}); err != nil {
		return nil, err // ignoring a misspelled filter would give a wrong answer
	}

	params := r.URL.Query()
	q := adminapi.EventQuery{Image: params.Get("image"), User: params.Get("user"), Limit: adminapi.DefaultEvents}
	if params.Has("since") {
		if q.Since, err = time.Parse(time.RFC3339, params.Get("since")); err != nil {
			return nil, badRequest("the 'since' parameter must be a time such as 2027-01-31T15:00:00Z")
		}
	}
	if params.Has("limit") {
		if q.Limit, err = strconv.Atoi(params.Get("limit")); err != nil || q.Limit < 1 || q.Limit > adminapi.MaxEvents {
			return nil, badRequest("the 'limit' parameter must be between 1 and %d", adminapi.MaxEvents)
		}
	}

	if h.cfg.Events == nil {
		return nil, adminapi.ErrNotServer
	}
	list, err := h.cfg.Events.Events(ctx, q)
	return &list, err
}

// withActor adds the actor of an authorized request to its context. For deployers, forDeployers replaces it.
func (h *Handler) withActor(r *http.Request) *http.Request {
	actor := audit.Actor{Host: h.cfg.Name, AdminToken: !h.cfg.UnixSocket}
	if h.cfg.UnixSocket {
		name, _ := r.Context().Value(callerNameKey{}).(string)
		actor.LocalUser = cmp.Or(name, "unknown user")
	}
	return r.WithContext(audit.WithActor(r.Context(), actor))
}

// callerNameKey is the context key for the name of the user on the unix socket.
type callerNameKey struct{}

// userName returns the name of a local user, or the ID if it has no name.
func userName(uid int) string {
	id := strconv.Itoa(uid)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}
