package registryapi

import (
	"context"
	"net/http"
	"net/url"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// Hosting implements the features specific to hosted repositories: users, pushes and lists. Their manifests and blobs
// are read through the Registry. The context of each request carries its auth.Caller. When Push or Read returns an
// error, it has sent nothing.
type Hosting interface {
	Authorizer
	// Login returns nil when the caller's credential is valid, or when the farm has no users. It returns the same
	// errors as Allow.
	Login(ctx context.Context, c auth.Caller) error
	// Push authorizes and handles a write request.
	Push(w http.ResponseWriter, r *http.Request, q wire.Push) error
	// Read is called first for every authorized GET or HEAD request, and reports whether it handled the request.
	Read(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error)
}

// Grants authorizes the pulls that this node has instructed its own container engine to perform.
type Grants interface {
	// IsClaimed reports whether r claims to have a grant. ns is the value of the ns query parameter.
	IsClaimed(r *http.Request, ns string) bool
	// Parse returns the grant secret in r and the request URL rewritten to use the regular repository name. If the
	// secret is missing, it returns an *auth.UnauthorizedError with a challenge.
	Parse(r *http.Request, ns string) (secret string, u *url.URL, err error)
	// Covers reports whether secret grants access to repo.
	Covers(secret string, repo oci.Repository) bool
}

// relayedKey marks the context of a request that an agent has relayed.
type relayedKey struct{}

// ServeRelayed handles a request that an agent has relayed to this server. It rejects requests that are not part of a
// push.
//
// Because the agent may be compromised, the client's credentials are checked as for any other request. In a farm
// without users, the agent alone checks that the client connected over loopback.
func (h *Handler) ServeRelayed(w http.ResponseWriter, r *http.Request) {
	h.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), relayedKey{}, true)))
}

func isRelayed(r *http.Request) bool { return r.Context().Value(relayedKey{}) != nil }
