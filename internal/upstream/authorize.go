package upstream

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/pullonce/pullonce/internal/oci"
)

// authorizer determines the Authorization header for requests of one identity to one registry. It caches the tokens,
// scopes and redirects that this identity received. The way in which the registry authenticates is the same for all
// identities: registry.lastChallenge holds it, so that later requests need no 401 first.
type authorizer struct {
	registry    *registry
	source      *cachedSource // nil: anonymous
	clientToken string        // a client's Bearer token, sent unchanged
	malformed   bool          // the client's Authorization header is not usable: every request fails

	tokens    *cache[tokenKey, string]
	scopes    *cache[string, string] // by repository, where the registry wants another than defaultScope
	redirects *cache[redirectKey, *url.URL]
	flight    singleflight.Group

	mu              sync.Mutex
	failedChallenge challenge // no valid header could be made for it: the next request goes without one and gets a new challenge
}

type tokenKey struct{ realm, service, scope string }

// newAuthorizer returns an anonymous authorizer that caches up to the given numbers of tokens and redirects.
func newAuthorizer(r *registry, tokens, redirects int) *authorizer {
	return &authorizer{
		registry: r, tokens: newCache[tokenKey, string](tokens), scopes: newCache[string, string](tokens),
		redirects: newCache[redirectKey, *url.URL](redirects),
	}
}

// challengeMemory holds the last authentication challenges of a registry.
type challengeMemory struct {
	byRepository *cache[string, challenge] // "" stands for /v2/

	mu        sync.Mutex
	challenge challenge // zero before the first 401
	varies    bool      // the registry has sent different challenges
	nextProbe time.Time // for a registry that has not sent a challenge
}

// challengeProbeInterval is the time between two requests for a challenge to a registry that has never sent one.
const challengeProbeInterval = time.Minute

// startProbe reports whether the caller should request a challenge now. If so, it returns false for the next
// challengeProbeInterval.
func (l *challengeMemory) startProbe(now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Before(l.nextProbe) {
		return false
	}
	l.nextProbe = now.Add(challengeProbeInterval)
	return true
}

// get returns the last challenge, or the zero challenge when the registry has sent none. If the challenges vary, only that of the
// repository counts, or else that of /v2/. A client can choose the repository of the last one.
func (l *challengeMemory) get(repository string) challenge {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.varies {
		return l.challenge
	}
	ch, ok := l.byRepository.get(repository)
	if !ok {
		ch, _ = l.byRepository.get("")
	}
	return ch
}

// set stores the challenge for a repository, without its scope.
func (l *challengeMemory) set(repository string, ch challenge) {
	ch.scope = "" // belongs to one request
	l.byRepository.put(repository, ch, maxTokenTTL)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.challenge != (challenge{}) && l.challenge != ch {
		l.varies = true
	}
	l.challenge = ch
}

// hasVaried reports whether the registry has sent different challenges.
func (l *challengeMemory) hasVaried() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.varies
}

// authorize returns the Authorization header for a request to repository, and may request a token
// for it. It returns "" when the registry has not asked for authentication, or accepts nothing that
// this identity has: public content may still be readable.
//
// After a failed token request it returns "" until the registry sends a challenge again. If the
// registry's challenges vary, that failure itself gives "" too.
func (a *authorizer) authorize(ctx context.Context, repository string) (string, error) {
	switch {
	case a.malformed:
		return "", fmt.Errorf("%w: client's authorization scheme is not supported", oci.ErrUnauthorized)
	case a.clientToken != "":
		return "Bearer " + a.clientToken, nil
	}
	ch := a.registry.lastChallenge.get(repository)
	needsLogin := ch.scheme == schemeBasic && a.source == nil
	if ch.scheme == "" || ch == a.currentFailedChallenge() || needsLogin {
		return "", nil
	}
	creds, err := a.credentials(ctx)
	if err != nil {
		return "", err // not the registry's fault: its challenge stays valid
	}
	authorization, err := a.authorizationFor(ctx, ch, a.scopeFor(repository), creds)
	callerLeft := ctx.Err() != nil && !errors.Is(context.Cause(ctx), errNoFirstByte)
	if err != nil && !callerLeft {
		a.setFailedChallenge(ch)
		if ctx.Err() == nil && a.registry.lastChallenge.hasVaried() {
			return "", nil // the repository may have another token service
		}
	}
	return authorization, err
}

func (a *authorizer) currentFailedChallenge() challenge {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.failedChallenge
}

// setFailedChallenge records a challenge that gave no valid Authorization header. The next request is sent without
// one, so that the registry sends a new challenge. The zero challenge clears the record. It applies to this identity
// only, because its credentials may be the reason.
func (a *authorizer) setFailedChallenge(ch challenge) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failedChallenge = ch
}

// answerChallenge returns the Authorization header for a second attempt after a 401. refused is the header of the first attempt,
// and headers are the WWW-Authenticate headers of the response. It stores the challenge and its scope for later requests. If
// there is no other header to try, it returns oci.ErrUnauthorized.
func (a *authorizer) answerChallenge(ctx context.Context, repository, refused string, headers []string) (string, error) {
	ch, ok := a.learnChallenge(repository, headers)
	if !ok {
		return "", fmt.Errorf("%w: registry names no supported authentication scheme", oci.ErrUnauthorized)
	}
	if a.clientToken != "" {
		return "", fmt.Errorf("%w: registry refuses the client's token", oci.ErrUnauthorized)
	}
	scope := ch.scope
	if usual := a.defaultScope(repository); scope == "" {
		scope = usual
	} else if scope != usual {
		a.scopes.put(repository, scope, maxTokenTTL)
	}
	return a.renew(ctx, ch, scope, refused)
}

// answerDenial returns the Authorization header for a second attempt after a 403, or "" when there is no other one to try. Some
// registries answer an expired password or token with 403, and send no challenge.
func (a *authorizer) answerDenial(ctx context.Context, repository, refused string) (string, error) {
	if a.clientToken != "" {
		return "", nil
	}
	authorization, err := a.renew(ctx, a.registry.lastChallenge.get(repository), a.scopeFor(repository), refused)
	if errors.Is(err, oci.ErrUnauthorized) {
		return "", nil
	}
	return authorization, err
}

// renew returns another Authorization header than refused, or else oci.ErrUnauthorized. It drops the refused token and reads the
// credentials again, because either may have expired. refused is "" after a request without a header.
func (a *authorizer) renew(ctx context.Context, ch challenge, scope, refused string) (string, error) {
	if token, ok := strings.CutPrefix(refused, "Bearer "); ok {
		a.tokens.deleteIf(tokenKey{ch.realm, ch.service, scope}, func(t string) bool { return t == token })
	}
	if refused != "" {
		a.source.expire()
	}
	creds, err := a.credentials(ctx)
	if err != nil {
		return "", err
	}
	authorization, err := a.authorizationFor(ctx, ch, scope, creds)
	if err == nil && authorization == refused {
		return "", fmt.Errorf("%w: registry refuses the credentials", oci.ErrUnauthorized)
	}
	return authorization, err
}

// learnChallenge stores the best challenge from the WWW-Authenticate headers for a repository, or for /v2/ with "". It
// returns false when the headers contain no supported one.
func (a *authorizer) learnChallenge(repository string, headers []string) (challenge, bool) {
	ch, ok := chooseChallenge(parseChallenges(headers))
	if ok {
		a.registry.lastChallenge.set(repository, ch)
		a.setFailedChallenge(challenge{})
	}
	return ch, ok
}

// chooseChallenge returns the first Bearer challenge, or else the first Basic one. Bearer is better because the
// registry does not see the password.
func chooseChallenge(all []challenge) (challenge, bool) {
	for _, scheme := range []string{schemeBearer, schemeBasic} {
		if i := slices.IndexFunc(all, func(c challenge) bool { return c.scheme == scheme }); i >= 0 {
			return all[i], true
		}
	}
	return challenge{}, false
}

// defaultScope returns the scope of a token for pulls from a repository.
func (a *authorizer) defaultScope(repository string) string {
	return "repository:" + a.registry.prefix + repository + ":pull"
}

// scopeFor returns the scope that the registry has last asked for in a request to the repository, or the default scope.
func (a *authorizer) scopeFor(repository string) string {
	if scope, ok := a.scopes.get(repository); ok {
		return scope
	}
	return a.defaultScope(repository)
}

// credentials returns this identity's credentials, or the zero value when it is anonymous.
func (a *authorizer) credentials(ctx context.Context) (Credentials, error) {
	if a.source == nil {
		return Credentials{}, nil
	}
	return a.source.get(ctx)
}

// authorizationFor returns the Authorization header that answers the challenge ch with creds. If
// the registry wants a token, it gets one for scope from the cache or the token service.
func (a *authorizer) authorizationFor(ctx context.Context, ch challenge, scope string, creds Credentials) (string, error) {
	if authorization, ok, err := creds.authorization(ch); ok {
		return authorization, err
	}
	ch.scope = scope
	token, err := a.token(ctx, ch)
	if err != nil {
		return "", err
	}
	return "Bearer " + token, nil
}

// authorization returns the Authorization header for credentials that go to the registry directly:
// a token, or user name and password. ok is false when ch requires a token from a token service
// first.
func (c Credentials) authorization(ch challenge) (authorization string, ok bool, err error) {
	switch {
	case c.Token != "":
		return "Bearer " + string(c.Token), true, nil
	case ch.scheme == schemeBearer:
		return "", false, nil
	case c.Username == "" || c.IdentityToken != "":
		return "", true, fmt.Errorf("%w: registry wants Basic credentials and none are configured", oci.ErrUnauthorized)
	}
	return basicAuthorization(c), true, nil
}

// basicAuthorization returns the Authorization header with a user name and password.
func basicAuthorization(creds Credentials) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(creds.Username+":"+string(creds.Password)))
}

// Challenge returns the WWW-Authenticate header with which the upstream asks for a pull token for a repository:
// `Bearer realm="…",service="…",scope="repository:PATH:pull"`. Config.AuthRealm has priority over the upstream's
// last challenge. For an upstream that wants passwords, it returns `Basic realm="NAME"`.
//
// It returns "" when the upstream has sent no challenge yet, or names a token service that must not receive credentials.
func (c *Client) Challenge(path string) string {
	ch := c.lastChallenge.get(path)
	if c.cfg.AuthRealm != "" {
		ch = challenge{scheme: schemeBearer, realm: c.cfg.AuthRealm, service: c.cfg.AuthService}
	}
	if ch.scheme == schemeBasic {
		return "Basic realm=" + quoted(c.cfg.Name)
	}
	if ch.scheme != schemeBearer {
		return ""
	}
	realm, err := c.tokenServiceURL(ch)
	if err != nil {
		return ""
	}
	if c.cfg.AuthRealm == "" && !c.maySendCredentialsTo(realm) {
		return ""
	}
	ch.scope = c.authorizer(path).scopeFor(path)
	return ch.header()
}

// Prepare requests the token that a later request to the repository at path will need, so that this request does not
// wait for it. It blocks for at most Config.AuthTimeout and ignores errors: the later request will report them.
func (c *Client) Prepare(ctx context.Context, path string) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.AuthTimeout)
	defer cancel()
	_, _ = c.authorizer(path).authorize(ctx, path)
}
