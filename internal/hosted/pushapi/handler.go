// Package pushapi serves the Registry API endpoints specific to hosted repositories: login, push, deletion and listing.
// Manifest and blob pulls are served by the mirror.
//
// Handler implements registryapi.Hosting and checks permissions with Access. On a server, it stores content in a
// Registry. On an agent, it forwards pushes through a Relay. An upload stays on the server that started it, so servers
// also use the Relay, for requests that continue another server's upload. Start with Handler.Push and Handler.Read.
//
// Only hosted repositories accept pushes, so a push cannot replace an upstream image. Slow clients are disconnected and
// can resume their uploads. Temporary errors include a Retry-After header, because a push cannot fall back to another
// registry.
//
// A Handler is safe for concurrent use.
package pushapi

import (
	"context"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// commitTimeout limits how long a push may take to replicate. It is long enough for large blobs on slow links.
// Unresponsive servers are detected by separate, shorter timeouts.
const commitTimeout = time.Hour

// Access decides what clients may do with hosted repositories; *access.Policy implements it.
type Access interface {
	registryapi.Authorizer
	// Authorize is like Allow, but also returns who the caller is.
	Authorize(ctx context.Context, r auth.Request) (audit.Actor, error)
	// Login verifies the caller's credentials; see registryapi.Hosting.
	Login(ctx context.Context, c auth.Caller) error
	// Everywhere reports whether the caller may perform the action on all hosted repositories.
	Everywhere(ctx context.Context, c auth.Caller, action auth.Action) bool
}

// A Handler implements registryapi.Hosting.
type Handler struct {
	Access
	cfg         registryapi.Config
	registry    Registry
	servers     Relay
	serverID    string // "" on an agent
	uploadLocks uploadLocks
	bodies      wire.Budget
}

// New returns a Handler that uses the timeouts in cfg. serverID is the node's ID on a server, and "" on an agent.
func New(cfg registryapi.Config, registry Registry, access Access, servers Relay, serverID string) *Handler {
	return &Handler{Access: access, cfg: cfg, registry: registry, servers: servers, serverID: serverID}
}

// Read implements registryapi.Hosting.
func (h *Handler) Read(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error) {
	q, isLocal := h.route(q)
	switch {
	case q.Kind == wire.KindRepositoryList:
		return true, h.repositoryList(w, r, q)
	case !h.isHosted(q) && q.Kind == wire.KindUpload:
		return true, wire.NotFound(q.Kind)
	case !h.isHosted(q):
		return false, nil
	case !isLocal && q.IsPartOfPush(r.Method):
		return h.relayRead(w, r, q)
	case q.Kind == wire.KindUpload:
		return true, h.uploadStatus(w, r, q)
	case q.IsPartOfPush(r.Method): // the mirror responds unless the blob is damaged
		ctx, cancel := h.withFirstByteTimeout(r)
		defer cancel()
		err := h.registry.CheckBlob(ctx, q.Repo, q.Digest)
		return err != nil, err
	case q.Kind == wire.KindTags:
		return true, h.tags(w, r, q)
	case q.Kind == wire.KindReferrers:
		return true, h.referrers(w, r, q)
	}
	return false, nil
}

func (h *Handler) isHosted(q wire.Request) bool { return q.Repo.Upstream == h.registry.Prefix() }

// usesFarmName reports whether the client addresses the registry by the farm's name.
func usesFarmName(r *http.Request) bool { return auth.CallerOf(r.Context()).UsesFarmName }

// withFirstByteTimeout returns a context for calls that must complete before the response starts.
func (h *Handler) withFirstByteTimeout(r *http.Request) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(r.Context(), h.cfg.FirstByteTimeout, wire.ErrNoFirstByte)
}

// allow returns an error unless the caller in ctx may perform action on the hosted repository at path.
func (h *Handler) allow(ctx context.Context, path string, action auth.Action) error {
	return h.confirm(ctx, path, action, time.Time{})
}

// confirmActor is like confirm for the current time. It returns a context that identifies the caller in events.
func (h *Handler) confirmActor(ctx context.Context, repo oci.Repository, action auth.Action) (context.Context, error) {
	q := auth.Request{Caller: auth.CallerOf(ctx), Repository: repo, Action: action, ConfirmAt: time.Now()}
	actor, err := h.Authorize(ctx, q)
	if err != nil {
		return nil, wire.ContextError(ctx, err)
	}
	return audit.WithActor(ctx, actor), nil
}

// confirm is like allow, but checks the catalog leader's current access rules. If the caller has a token, it must be
// valid at the given time. Servers call confirm just before making a change; see auth.Request.ConfirmAt.
func (h *Handler) confirm(ctx context.Context, path string, action auth.Action, at time.Time) error {
	repo := oci.Repository{Upstream: h.registry.Prefix(), Path: path}
	err := h.Allow(ctx, auth.Request{Caller: auth.CallerOf(ctx), Repository: repo, Action: action, ConfirmAt: at})
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	return nil
}

func (h *Handler) everywhere(ctx context.Context, action auth.Action) bool {
	return h.Everywhere(ctx, auth.CallerOf(ctx), action)
}
