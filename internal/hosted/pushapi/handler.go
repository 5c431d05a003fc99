// Package pushapi serves the part of the Registry API that only hosted repositories have: logins, pushes, deletions
// and lists. A Handler attaches to the mirror as its registryapi.Hosting; manifests and blobs are read there.
//
// Only hosted names can be pushed, so that a push cannot replace an upstream's image. A client that sends too slowly is
// disconnected and can resume its upload. Errors get a Retry-After, because a push has no other registry to fall back
// to. An agent relays pushes to a server.
//
// A Handler is safe for concurrent use.
package pushapi

import (
	"context"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// commitTimeout limits the time for replicating a push after its last byte has arrived. A large blob takes long on a
// slow link, and unresponsive nodes are skipped much earlier.
const commitTimeout = time.Hour

// Access decides what clients may do with hosted repositories; *access.Policy implements it.
type Access interface {
	registryapi.Authorizer
	// Login is that of registryapi.Hosting.
	Login(ctx context.Context, c auth.Caller) error
	// Everywhere reports whether the caller may perform the action on all hosted repositories.
	Everywhere(ctx context.Context, c auth.Caller, action auth.Action) bool
}

// A Handler implements registryapi.Hosting.
type Handler struct {
	Access
	cfg         registryapi.Config
	registry    Registry
	servers     Relay // nil on a server
	uploadLocks uploadLocks
}

// New returns a Handler with the timeouts of cfg. servers is nil on a server, which handles pushes itself.
func New(cfg registryapi.Config, registry Registry, access Access, servers Relay) *Handler {
	return &Handler{Access: access, cfg: cfg, registry: registry, servers: servers}
}

// Read implements registryapi.Hosting.
func (h *Handler) Read(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error) {
	switch {
	case q.Kind == wire.KindRepositoryList:
		return true, h.repositoryList(w, r, q)
	case !h.isHosted(q) && q.Kind == wire.KindUpload:
		return true, wire.NotFound(q.Kind)
	case !h.isHosted(q):
		return false, nil
	case h.servers != nil && q.IsPartOfPush(r.Method):
		return h.relayRead(w, r, q)
	case q.Kind == wire.KindUpload:
		return true, h.uploadStatus(w, r, q)
	case q.Kind == wire.KindTags:
		return true, h.tags(w, r, q)
	case q.Kind == wire.KindReferrers:
		return true, h.referrers(w, r, q)
	}
	return false, nil
}

func (h *Handler) isHosted(q wire.Request) bool { return q.Repo.Upstream == h.registry.Prefix() }

// usesFarmName reports whether r was sent to the farm's own host name.
func usesFarmName(r *http.Request) bool { return auth.CallerOf(r.Context()).OwnName }

// withFirstByteTimeout returns the context for calls that must end before the response starts.
func (h *Handler) withFirstByteTimeout(r *http.Request) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(r.Context(), h.cfg.FirstByteTimeout, wire.ErrNoFirstByte)
}

// allow returns nil when the client of ctx may perform the action on the hosted repository path. Otherwise it returns
// the error of Access, or the cause of ctx when that has ended.
func (h *Handler) allow(ctx context.Context, path string, action auth.Action) error {
	return h.confirm(ctx, path, action, time.Time{})
}

// confirm is allow for a server that is about to make a change: see auth.Request.ConfirmAt.
func (h *Handler) confirm(ctx context.Context, path string, action auth.Action, at time.Time) error {
	repo := oci.Repository{Upstream: h.registry.Prefix(), Path: path}
	err := h.Allow(ctx, auth.Request{Caller: auth.CallerOf(ctx), Repository: repo, Action: action, ConfirmAt: at})
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	return nil
}

// everywhere reports whether the client of ctx may perform the action on all hosted repositories.
func (h *Handler) everywhere(ctx context.Context, action auth.Action) bool {
	return h.Everywhere(ctx, auth.CallerOf(ctx), action)
}
