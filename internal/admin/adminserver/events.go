package adminserver

import (
	"net/http"
	"os/user"
	"strconv"

	"github.com/pullonce/pullonce/internal/audit"
)

// withActor adds the actor of an authorized request to its context. For deployers, forDeployers replaces it.
func (h *Handler) withActor(r *http.Request) *http.Request {
	actor := audit.Actor{Host: h.cfg.Name, AdminToken: !h.cfg.UnixSocket}
	if h.cfg.UnixSocket {
		actor.LocalUser, _ = r.Context().Value(callerNameKey{}).(string)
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
