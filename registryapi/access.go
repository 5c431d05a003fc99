package registryapi

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// An Authorizer decides what clients may do with repositories. The Handler consults it before reading or fetching
// content, unless the request has a grant (see Grants). Allow must be safe for concurrent use.
type Authorizer interface {
	// Allow returns nil if the request r is permitted. To reject r, it returns an *auth.UnauthorizedError, an
	// *auth.DeniedError, an *auth.TooManyLoginsError, or oci.ErrNotFound to hide the repository's existence. Any other
	// error means that access could not be checked.
	Allow(ctx context.Context, r auth.Request) error
}

// authorize checks access for a GET or HEAD request and returns the error to send to the client, if any. It times out
// after Config.FirstByteTimeout without progress.
func (h *Handler) authorize(w *response, r *http.Request, q wire.Request) error {
	upstreamUpload := q.Kind == wire.KindUpload && !h.isHosted(q.Repo)
	if q.Repo == (oci.Repository{}) || upstreamUpload {
		return nil // /v2/ and _catalog authorize themselves; upstream uploads are rejected later
	}

	ctx, cancel := h.untilFirstByte(w, r)
	defer cancel()
	return h.Allow(ctx, auth.Request{
		Caller:     auth.CallerOf(ctx),
		Repository: q.Repo,
		Action:     wire.ActionOf(r.Method, q),
		Target:     targetOf(q, r.Header),
	})
}

// Allow implements Authorizer for both hosted and upstream repositories.
func (h *Handler) Allow(ctx context.Context, r auth.Request) error {
	var authorizer Authorizer = h.registry
	if h.isHosted(r.Repository) {
		authorizer = h.cfg.Hosting
	}
	if err := authorizer.Allow(ctx, r); err != nil {
		return wire.ContextError(ctx, err)
	}
	return nil
}

// targetOf returns the manifest or blob that q requests, or the zero Target for any other request.
func targetOf(q wire.Request, header http.Header) auth.Target {
	switch {
	case q.Kind == wire.KindManifest && q.Ref.Tag != "":
		return auth.Target{Manifest: q.Ref, Accept: acceptedTypes(header)}
	case q.Kind == wire.KindManifest:
		return auth.Target{Manifest: q.Ref}
	case q.Kind == wire.KindBlob:
		return auth.Target{Blob: q.Digest}
	}
	return auth.Target{}
}

// withCaller returns r with a context that carries the client's credential and address, for later access checks. It
// does not check whether the credential is valid.
func (h *Handler) withCaller(r *http.Request) (*http.Request, error) {
	credential, err := authorizationOf(r.Header)
	if err != nil {
		return r, h.authorizationError(r, err)
	}

	c := auth.Caller{Authorization: credential, UsesFarmName: h.usesFarmName(r), Arrived: time.Now()}
	c.SkipsKnownImages = wire.SkipsKnownImages(r.UserAgent())
	c.CopiesReferrers = wire.CopiesReferrers(r.UserAgent())
	if remote, err := netip.ParseAddrPort(r.RemoteAddr); err == nil {
		c.Address = remote.Addr()
	}

	// Check the remote address too, because a host can forward outside traffic to its own loopback.
	c.Local = overLoopback(r) && c.Address.Unmap().IsLoopback() && !h.isFromContainer(r)
	if isRelayed(r) {
		c.Local = true // the relaying node has already checked this (see ServeRelayed)
	}

	return r.WithContext(mirror.WithRequest(r.Context(), c)), nil
}

// overLoopback reports whether r was received on a loopback address.
func overLoopback(r *http.Request) bool {
	local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	return ok && local.IP.IsLoopback()
}

// emptyBasicAuth has an empty user name and password. Podman and Skopeo send it in response to a Basic challenge if the
// user has not logged in.
const emptyBasicAuth auth.Credential = "Basic Og=="

// authorizationOf parses the Authorization header, and returns "" if the client has no credentials. It rejects a
// repeated header, because implementations disagree on which value to use.
func authorizationOf(header http.Header) (auth.Credential, error) {
	lines := header["Authorization"]
	switch len(lines) {
	case 0:
		return "", nil
	case 1:
		credential, err := auth.ParseCredential(lines[0])
		if credential == emptyBasicAuth {
			return "", nil
		}
		return credential, err
	}
	return "", auth.ErrMalformed
}

// authorizationError returns the response for an error from authorizationOf: 400 for a malformed header, or 401 for an
// unsupported scheme. The 401 includes a challenge only if the client must log in to the farm.
func (h *Handler) authorizationError(r *http.Request, err error) error {
	if !errors.Is(err, auth.ErrScheme) {
		return wire.BadRequest(wire.CodeUnauthorized, "malformed Authorization header", "")
	}

	if h.usesFarmName(r) {
		if err := h.cfg.Hosting.Login(r.Context(), auth.Caller{UsesFarmName: true}); err != nil {
			return err
		}
	}
	return wire.NewError(http.StatusUnauthorized, wire.CodeUnauthorized,
		"only Basic and Bearer authorization are supported")
}

// login authenticates a request for /v2/ and returns an error if the client must log in. Requests to the farm's host
// name require valid credentials if the farm has users.
//
// Other requests are never challenged, because they may come from an engine that uses this node as a mirror. Docker
// would answer a Basic challenge with the user's Docker Hub password. After a Bearer challenge, Docker, Podman and
// CRI-O would send that password to the token service without verifying its certificate, because they treat the mirror
// as insecure.
func (h *Handler) login(r *http.Request) error {
	c := auth.CallerOf(r.Context())
	if !c.UsesFarmName {
		return nil
	}

	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()
	if err := h.cfg.Hosting.Login(ctx, c); err != nil {
		return wire.ContextError(ctx, err)
	}
	return nil
}

// sendsUpstreamCredentials reports whether the client is known to answer a challenge with credentials meant for q's
// upstream, which is the case when the ns query parameter specifies that upstream. It always returns false for Docker
// Hub, so that Docker Hub passwords are never sent to a mirror.
func (h *Handler) sendsUpstreamCredentials(q wire.Request) bool {
	switch q.Repo.Upstream {
	case "", oci.DockerHub, h.cfg.Names.HostedPrefix:
		return false
	}
	return q.Repo.Upstream == q.Query.NS
}

// withholdsCredentials reports whether r is a mirror request from Docker with the containerd image store. That client
// never sends credentials to a mirror, so a challenge would only make it retry with anonymous tokens.
func (h *Handler) withholdsCredentials(r *http.Request, q wire.Request) bool {
	if q.Query.NS == "" || q.Repo.Upstream == "" || q.Repo.Upstream == h.cfg.Names.HostedPrefix {
		return false
	}
	return wire.IsContainerdDocker(r.UserAgent())
}

// challengeFor returns challenge if it is safe to send, and otherwise "". Most clients get only a Bearer challenge,
// because dockerd would respond to a Basic challenge with the Docker Hub password.
func (h *Handler) challengeFor(w *response, r *http.Request, challenge string) string {
	if w.noChallenge {
		return ""
	}
	if w.anyChallenge || h.usesFarmName(r) {
		return challenge
	}

	scheme, _, _ := strings.Cut(challenge, " ")
	if strings.EqualFold(scheme, "Bearer") && !strings.Contains(strings.ToLower(challenge), "basic ") {
		return challenge
	}
	return ""
}
