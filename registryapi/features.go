package registryapi

import (
	"context"
	"net/http"
	"net/url"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// Hosting handles logins, pushes and listings for hosted repositories. Hosted manifests and blobs are read through the
// Registry instead. The context of each request carries an auth.Caller. Push and Read return an error only if they have
// not written a response.
type Hosting interface {
	Authorizer
	// Login returns nil when the caller's credential is valid, or when the farm has no users. It returns the same
	// errors as Allow.
	Login(ctx context.Context, c auth.Caller) error
	// Push authorizes and handles a write request.
	Push(w http.ResponseWriter, r *http.Request, q wire.Push) error
	// Read gets the first chance to handle an authorized GET or HEAD request, and reports whether it did.
	Read(w http.ResponseWriter, r *http.Request, q wire.Request) (handled bool, err error)
}

// Grants authorizes pulls that this node asks its local container engine to perform. The engine presents a secret,
// called a grant.
type Grants interface {
	// IsClaimed reports whether r claims to have a grant. ns is the value of the ns query parameter.
	IsClaimed(r *http.Request, ns string) bool
	// Parse returns the grant's secret from r, and the request URL in the form of an ordinary pull. If the secret is
	// missing, it returns an *auth.UnauthorizedError with a challenge.
	Parse(r *http.Request, ns string) (secret string, u *url.URL, err error)
	// Covers reports whether secret grants access to repo.
	Covers(secret string, repo oci.Repository) bool
}

// relayedKey is the context key that marks a request as relayed by another node.
type relayedKey struct{}

// ServeRelayed handles a request that another node has relayed to this server. It rejects requests that are not part of
// a push.
//
// That node may be compromised, so the server checks the client's credentials as usual. However, if the farm has no
// users, there are no credentials to check, and the server trusts the node to verify that the client connected over
// loopback.
func (h *Handler) ServeRelayed(w http.ResponseWriter, r *http.Request) {
	h.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), relayedKey{}, true)))
}

func isRelayed(r *http.Request) bool { return r.Context().Value(relayedKey{}) != nil }
