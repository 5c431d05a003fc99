package upstream

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// An authorizer determines the Authorization header for the requests of one identity, and caches its tokens, scopes and
// redirects.
type authorizer struct {
	registry    *registry
	source      *cachedSource // nil for anonymous requests
	clientToken string        // a client's Bearer token, sent unchanged
	malformed   bool          // the client's Authorization header is invalid, so every request fails
	isFarm      bool
	// lacksCertificate is set if a client certificate is configured but this identity is not allowed to use it.
	lacksCertificate bool

	tokens    *lru.Cache[challenge, cachedToken]
	scopes    *lru.Cache[string, string] // keyed by repository; omits default scopes
	redirects *lru.Cache[redirectKey, *url.URL]
	flight    singleflight.Group

	// failedChallenge is the last challenge that this identity could not satisfy. A request that would use the same
	// challenge and has no cached token is sent without credentials, to obtain a fresh challenge. Each identity tracks
	// its own failure, because its credentials may have been the cause.
	failedChallenge atomic.Pointer[challenge]
	loginDenial     atomic.Pointer[loginDenial] // set when the farm's credentials are rejected

	quota atomic.Pointer[reportedQuota] // see Client.recordQuota
}

// newAuthorizer returns an anonymous authorizer that caches up to the given numbers of tokens and redirects.
func newAuthorizer(r *registry, tokens, redirects int) *authorizer {
	return &authorizer{
		registry:         r,
		lacksCertificate: r.cfg.CertFile != "",
		tokens:           lru.New[challenge, cachedToken](tokens, 0),
		scopes:           lru.New[string, string](tokens, maxTokenTTL),
		redirects:        lru.New[redirectKey, *url.URL](redirects, 0),
	}
}

// challengeCache caches a registry's latest challenges for all identities, which saves a 401 round trip per request.
type challengeCache struct {
	byRepository *lru.Cache[string, challenge] // the key "" holds the challenge for /v2/

	mu        sync.Mutex
	challenge challenge // zero before the first 401
	varies    bool      // the registry has sent different challenges
}

// get returns the challenge to use for repository, or the zero challenge if there is none. Normally, this is the
// registry's latest challenge. If the registry's challenges vary, get instead returns the challenge cached for the
// repository, or else for /v2/. This prevents one client's requests from determining the challenge used for other
// repositories.
func (l *challengeCache) get(repository string) challenge {
	l.mu.Lock()
	defer l.mu.Unlock()

	if !l.varies {
		return l.challenge
	}

	ch, ok := l.byRepository.Get(repository)
	if !ok {
		ch, _ = l.byRepository.Get("")
	}
	return ch
}

func (l *challengeCache) set(repository string, ch challenge) {
	ch.scope = "" // the scope is request-specific
	l.byRepository.Set(repository, ch)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.challenge != (challenge{}) && l.challenge != ch {
		l.varies = true
	}
	l.challenge = ch
}

func (l *challengeCache) hasVaried() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.varies
}

// authorize returns the Authorization header for a request to repository, fetching a token if necessary. It returns ""
// if the registry has not requested authentication. It also returns "" if this identity cannot satisfy the challenge,
// because public content may still be readable.
func (a *authorizer) authorize(ctx context.Context, repository string, age tokenAge) (string, error) {
	switch {
	case a.malformed:
		return "", fmt.Errorf("%w: the client's authorization scheme is not supported", oci.ErrUnauthorized)
	case a.clientToken != "":
		return "Bearer " + a.clientToken, nil
	}

	ch := a.registry.lastChallenge.get(repository)
	needsCreds := ch.scheme == schemeBasic && a.source == nil
	failed := a.failedChallenge.Load()
	hasFailed := failed != nil && *failed == ch && !a.hasToken(ch, repository)
	if ch.scheme == "" || hasFailed || needsCreds {
		return "", nil
	}

	creds, err := a.source.get(ctx)
	if err != nil {
		return "", err // a local error, so don't mark the challenge as failed
	}

	authorization, err := a.authorizationFor(ctx, ch, a.scopeFor(repository), creds, age)
	cancelled := ctx.Err() != nil && !errors.Is(context.Cause(ctx), errNoFirstByte)
	if err != nil && !cancelled {
		a.failedChallenge.Store(&ch)
		if ctx.Err() == nil && a.registry.lastChallenge.hasVaried() {
			return "", nil // the repository may use a different token service
		}
	}

	return authorization, err
}

// hasToken reports whether a token for the repository is cached. If so, authorize sends the token on the first attempt,
// even if ch failed earlier. A rejected request is retried only once (see sendToRegistry). An anonymous first attempt
// would spend that retry on the cached token, leaving no chance to replace the token if it is stale.
func (a *authorizer) hasToken(ch challenge, repository string) bool {
	_, ok := a.cachedToken(ch, repository)
	return ok
}

func (a *authorizer) cachedToken(ch challenge, repository string) (cachedToken, bool) {
	ch.scope = a.scopeFor(repository)
	return a.tokens.Get(ch)
}

// retryAfterChallenge returns the Authorization header for a retry after a 401, or oci.ErrUnauthorized if a retry
// cannot help. rejected is the previous Authorization header, and headers holds the response's WWW-Authenticate values.
func (a *authorizer) retryAfterChallenge(
	ctx context.Context, repository, rejected string, headers []string, age tokenAge,
) (string, error) {
	ch, ok := a.learnChallenge(repository, headers)
	if !ok {
		return "", fmt.Errorf("%w: the registry does not offer a supported authentication scheme", oci.ErrUnauthorized)
	}
	if a.clientToken != "" {
		return "", fmt.Errorf("%w: registry rejected the client's token", oci.ErrUnauthorized)
	}

	scope := ch.scope
	if usual := a.defaultScope(repository); scope == "" {
		scope = usual
	} else if scope != usual {
		a.scopes.Set(repository, scope)
	}

	return a.renew(ctx, ch, scope, rejected, age)
}

// retryAfterDenial returns the Authorization header for a retry after a 403, or "" if a retry cannot help. Some
// registries report an expired password or token with 403 instead of a challenge.
func (a *authorizer) retryAfterDenial(ctx context.Context, repository, rejected string, age tokenAge) (string, error) {
	if a.clientToken != "" {
		return "", nil
	}
	authorization, err := a.renew(ctx, a.registry.lastChallenge.get(repository), a.scopeFor(repository), rejected, age)
	if errors.Is(err, oci.ErrUnauthorized) {
		return "", nil
	}
	return authorization, err
}

// renew returns a new Authorization header to replace the rejected header, which is "" if the request had none. It
// discards the rejected token and reloads the credentials, because either may have expired. It returns
// oci.ErrUnauthorized if the new header would be the same.
func (a *authorizer) renew(ctx context.Context, ch challenge, scope, rejected string, age tokenAge) (string, error) {
	ch.scope = scope
	if token, _ := a.tokens.Get(ch); rejected == "Bearer "+token.text { // another request may have renewed it already
		a.tokens.Remove(ch)
	}
	if rejected != "" {
		a.source.expire()
	}

	creds, err := a.source.get(ctx)
	if err != nil {
		return "", err
	}

	authorization, err := a.authorizationFor(ctx, ch, scope, creds, age)
	if err == nil && authorization == rejected {
		return "", fmt.Errorf("%w: registry rejected the credentials", oci.ErrUnauthorized)
	}
	return authorization, err
}

// learnChallenge selects the preferred challenge from headers and caches it for repository. An empty repository means
// /v2/.
func (a *authorizer) learnChallenge(repository string, headers []string) (challenge, bool) {
	ch, ok := chooseChallenge(parseChallenges(headers))
	if ok {
		a.registry.lastChallenge.set(repository, ch)
		a.failedChallenge.Store(nil)
	}
	return ch, ok
}

// chooseChallenge selects a supported challenge. It prefers Bearer, because Basic would expose the password to the
// registry.
func chooseChallenge(all []challenge) (challenge, bool) {
	for _, scheme := range []string{schemeBearer, schemeBasic} {
		if i := slices.IndexFunc(all, func(c challenge) bool { return c.scheme == scheme }); i >= 0 {
			return all[i], true
		}
	}
	return challenge{}, false
}

func (a *authorizer) defaultScope(repository string) string {
	return "repository:" + a.registry.prefix + repository + ":pull"
}

// scopeFor returns the scope that the registry last required for a request to the repository, or the default scope.
func (a *authorizer) scopeFor(repository string) string {
	if scope, ok := a.scopes.Get(repository); ok {
		return scope
	}
	return a.defaultScope(repository)
}

// authorizationFor returns the Authorization header that satisfies ch with creds. It may request a token for scope.
func (a *authorizer) authorizationFor(
	ctx context.Context, ch challenge, scope string, creds Credentials, age tokenAge,
) (string, error) {
	switch {
	case creds.Token != "":
		return "Bearer " + string(creds.Token), nil
	case ch.scheme == schemeBearer:
		ch.scope = scope
		token, err := a.token(ctx, ch, age)
		if err != nil {
			return "", fmt.Errorf("%w: %w", errNoToken, err)
		}
		return "Bearer " + token, nil
	case creds.Username == "" || creds.IdentityToken != "":
		return "", fmt.Errorf("%w: the registry requires a username and password, but none are configured",
			oci.ErrUnauthorized)
	}
	return basicAuthorization(creds), nil
}

func basicAuthorization(creds Credentials) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(creds.Username+":"+string(creds.Password)))
}

// Challenge returns the upstream's WWW-Authenticate header for the repository at path. If Config.AuthRealm is set, the
// header is built from the configuration instead. Challenge returns "" if no challenge is known or the token service is
// not trusted with credentials.
func (c *Client) Challenge(path string) string {
	switch ch := c.clientChallenge(path); ch.scheme {
	case schemeBasic:
		return "Basic realm=" + quoted(c.cfg.Name)
	case schemeBearer:
		return ch.header()
	}
	return ""
}

// clientChallenge returns the challenge that Challenge formats, or the zero challenge if there is none.
func (c *Client) clientChallenge(path string) challenge {
	ch := c.lastChallenge.get(path)
	if c.cfg.AuthRealm != "" {
		ch = challenge{scheme: schemeBearer, realm: c.cfg.AuthRealm, service: c.cfg.AuthService}
	}
	if ch.scheme != schemeBearer {
		return ch
	}

	realm, err := c.tokenServiceURL(ch)
	if err != nil || (c.cfg.AuthRealm == "" && !c.maySendCredentialsTo(realm)) {
		return challenge{}
	}

	ch.scope = c.authorizer(path).scopeFor(path)
	return ch
}
