package registryapi

import (
	"context"
	"net/http"
	"net/url"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// Hosting serves what only the farm's own repositories have: users, pushes and lists. Their manifests and blobs are
// read through the Registry. The context of each request carries its auth.Caller. When Push or Read returns an error,
// it has sent nothing.
type Hosting interface {
	Authorizer
	// Login returns nil when the caller's credential is valid, or when the farm has no users. Its errors are those of
	// Allow.
	Login(ctx context.Context, c auth.Caller) error
	// Push authorizes and handles a request that changes something.
	Push(w http.ResponseWriter, r *http.Request, q wire.Push) error
	// Read gets every authorized GET and HEAD first, and reports whether it has handled it.
	Read(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error)
}

// Grants open repositories for the pulls that this node has ordered from its own engine.
type Grants interface {
	// IsClaimed reports whether r claims to be such a pull. ns is its query parameter of that name.
	IsClaimed(r *http.Request, ns string) bool
	// Parse returns the secret of a claim, and its URL with the repository's usual name. If the client has yet to send
	// the secret, the error is an *auth.UnauthorizedError with the challenge.
	Parse(r *http.Request, ns string) (secret string, u *url.URL, err error)
	// Covers reports whether secret is the grant for repo.
	Covers(secret string, repo oci.Repository) bool
}

// relayedKey marks the context of a request that an agent has relayed.
type relayedKey struct{}

// ServeRelayed handles a request that an agent has relayed to this server. It rejects requests that are not part of a
// push.
//
// Because the agent may be compromised, the client's login is checked as for any other request. In a farm without
// users, the agent alone checks that the client is on its loopback.
func (h *Handler) ServeRelayed(w http.ResponseWriter, r *http.Request) {
	h.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), relayedKey{}, true)))
}

func isRelayed(r *http.Request) bool { return r.Context().Value(relayedKey{}) != nil }
