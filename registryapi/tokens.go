package registryapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// A TokenRelay requests tokens on behalf of the host's containerd (ADR 53).
//
// Since versions 2.0.15, 2.3.9 and 2.4.4, containerd does not follow a challenge from a loopback registry to an
// internal address. It pulls from the upstream instead, which bypasses pins. The node therefore specifies itself in
// place of each token service that might have such an address.
type TokenRelay interface {
	// RelaysTokens reports whether the node relays token requests for a repository.
	RelaysTokens(repo oci.Repository) bool
	// RelayToken makes one request to the token service of repo. The client's scope, a space-separated list, applies
	// only to hosted repositories. A token for an upstream always covers pulls from repo alone.
	RelayToken(ctx context.Context, repo oci.Repository, scope string, login auth.TokenLogin) (auth.Token, error)
}

const (
	tokenPath       = "/token/" // followed by the repository's full name
	maxTokenRequest = 64 << 10  // bytes
)

// proxyHeaders are the headers by which reverse proxies identify themselves.
var proxyHeaders = []string{"Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-Ip"}

// mayRelayTokens reports whether r's client may send its credentials for repo to this node's token endpoint.
//
// The client must be containerd, and must have connected directly over loopback. Otherwise, its password could cross
// the network, or the endpoint's URL could refer to another machine's loopback. The latter also applies to BuildKit,
// which delegates token requests to its own client.
func (h *Handler) mayRelayTokens(r *http.Request, repo oci.Repository) bool {
	if h.cfg.Tokens == nil || !wire.IsContainerd(r.UserAgent()) || !h.cfg.Tokens.RelaysTokens(repo) {
		return false
	}

	caller := auth.CallerOf(r.Context())
	isProxied := !r.ProtoAtLeast(1, 1) || slices.ContainsFunc(proxyHeaders, func(name string) bool {
		return r.Header.Get(name) != ""
	})
	if !caller.Local || isRelayed(r) || isProxied || !addressesOwnPort(r) {
		return false
	}

	if caller.UsesFarmName && !h.isHosted(repo) { // the credentials are for the farm, and must not reach an upstream
		return false
	}
	return isLoopbackName(withoutPort(r.Host)) || h.isFarmName(r.Host)
}

// addressesOwnPort reports whether r's Host header specifies the port on which r arrived.
func addressesOwnPort(r *http.Request) bool {
	local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	return ok && portOf(r.Host) == strconv.Itoa(local.Port)
}

func isLoopbackName(name string) bool {
	addr, err := netip.ParseAddr(name)
	return name == "localhost" || (err == nil && addr.IsLoopback())
}

// offerTokenRelay makes any Bearer challenge in w specify this node's token endpoint, if r's client may use it.
func (h *Handler) offerTokenRelay(w *response, r *http.Request, repo oci.Repository) {
	if !h.mayRelayTokens(r, repo) {
		return
	}

	// Without TLS, specify the IP address, so that DNS cannot choose where the password goes.
	origin := fmt.Sprint("http://", r.Context().Value(http.LocalAddrContextKey))
	if usesTLS(r) {
		origin = "https://" + r.Host
	}
	w.tokenRealm = origin + tokenPath + repo.String()
}

// bearerRealm matches the start of the Bearer challenges that nodes generate.
var bearerRealm = regexp.MustCompile(`^Bearer realm="(?:[^"\\]|\\.)*"`)

// replaceRealm makes a Bearer challenge in header specify another token service.
func replaceRealm(header http.Header, realm string) {
	if challenge := header.Get("WWW-Authenticate"); challenge != "" {
		header.Set("WWW-Authenticate", bearerRealm.ReplaceAllLiteralString(challenge, `Bearer realm="`+realm+`"`))
	}
}

// token handles a request for the token endpoint. The URL's path determines the token service.
func (h *Handler) token(w *response, r *http.Request) error {
	wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
	upstream, path, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, tokenPath), "/")
	repo, err := oci.ParseRepository(upstream, path)
	isTokenMethod := r.Method == http.MethodGet || r.Method == http.MethodPost
	if err != nil || !isTokenMethod || !h.mayRelayTokens(r, repo) {
		return wire.NewError(http.StatusNotFound, wire.CodeUnsupported, "no such endpoint")
	}

	r.Body = http.MaxBytesReader(w.ResponseWriter, r.Body, maxTokenRequest)
	login, ok := tokenLogin(r)
	if !ok {
		return wire.BadRequest(wire.CodeUnauthorized, "malformed token request", "")
	}

	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()
	token, err := h.cfg.Tokens.RelayToken(ctx, repo, strings.Join(r.Form["scope"], " "), login)
	if errors.Is(err, oci.ErrUnauthorized) { // after a 401, containerd would repeat the failed login
		return &auth.DeniedError{Message: "the token service of " + upstream + " rejected the credentials"}
	}
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(map[string]any{
		"access_token": token.Text,
		"expires_in":   max(1, int(token.TTL.Seconds())),
	})
	return nil
}

// tokenLogin parses the form of a token request and returns its credentials. ok is false if the request is malformed.
// See "Docker Registry v2 authentication using OAuth2" in the distribution documentation.
func tokenLogin(r *http.Request) (login auth.TokenLogin, ok bool) {
	if r.ParseForm() != nil {
		return login, false
	}
	if r.Method == http.MethodGet {
		login.User, login.Password, _ = auth.CallerOf(r.Context()).Authorization.Basic()
		return login, true
	}

	switch form := r.PostForm; form.Get("grant_type") {
	case "password":
		return auth.TokenLogin{User: form.Get("username"), Password: form.Get("password")}, form.Get("username") != ""
	case "refresh_token":
		return auth.TokenLogin{RefreshToken: form.Get("refresh_token")}, true
	}
	return login, false
}
