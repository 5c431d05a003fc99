package upstream

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/net/publicsuffix"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	defaultTokenTTL  = 60 * time.Second // from the distribution token specification
	maxTokenTTL      = time.Hour
	maxTokenResponse = 256 << 10 // bytes
	maxTokens        = 4096      // cache entries per identity
	clientID         = "pullonce"
)

// A tokenAge limits the age of the cached token that a request may use.
type tokenAge time.Duration

const (
	anyToken = tokenAge(maxTokenTTL)
	newToken = tokenAge(5 * time.Second) // see Client.WithNewToken
)

type cachedToken struct {
	text       string
	receivedAt time.Time
}

func (t cachedToken) isWithin(age tokenAge) bool {
	return time.Since(t.receivedAt) < time.Duration(age)
}

// WithNewToken returns a Client like c whose requests fail rather than use a token that is five seconds old or older. A
// registry honors a token until it expires, even if the access that it grants has been withdrawn. If no new token is
// available, other Clients continue to use the old one.
func (c *Client) WithNewToken() *Client {
	view := *c
	view.needsNewToken = true
	return &view
}

// HasOldToken reports whether the repository at path has a cached token that WithNewToken would not use.
func (c *Client) HasOldToken(path string) bool {
	token, ok := c.authorizer(path).cachedToken(c.lastChallenge.get(path), path)
	return ok && !token.isWithin(newToken)
}

// tokenAge returns the limit for r's token. A resumed download may use any token, since its first response was valid.
func (c *Client) tokenAge(r request) tokenAge {
	if c.needsNewToken && !r.budget.streaming {
		return newToken
	}
	return anyToken
}

// token returns a valid token for the challenge ch, from the cache or from the token service.
func (a *authorizer) token(ctx context.Context, ch challenge, age tokenAge) (string, error) {
	if token, ok := a.tokens.Get(ch); ok && token.isWithin(age) {
		return token.text, nil
	}

	key := fmt.Sprintf("%q", ch)
	return share(ctx, &a.flight, key, a.registry.cfg.AuthTimeout, func(ctx context.Context) (string, error) {
		if token, ok := a.tokens.Get(ch); ok && token.isWithin(newToken) { // another request has just finished
			return token.text, nil
		}

		token, ttl, err := a.fetchToken(ctx, ch)
		if err == nil {
			a.tokens.SetFor(ch, cachedToken{token, time.Now()}, ttl)
		}

		// Report a timeout as a connection error, so that another node retries the request. AuthTimeout is short, and
		// the problem may affect only this node.
		if errors.Is(err, errNoFirstByte) && oci.ScopeOf(err) != oci.ScopeNode {
			err = &connError{errNoFirstByte}
		}
		return token, err
	})
}

// fetchToken requests a token for ch and returns it with its lifetime. If the credentials are rejected, it reloads them
// in case they have been rotated, and retries with the new credentials.
func (a *authorizer) fetchToken(ctx context.Context, ch challenge) (token string, ttl time.Duration, err error) {
	creds, err := a.source.get(ctx)
	if err != nil {
		return "", 0, err
	}

	token, ttl, err = a.requestToken(ctx, ch, creds)
	if !oci.IsDenial(err) {
		return token, ttl, err
	}

	a.source.expire()
	rotated, readErr := a.source.get(ctx)
	if readErr != nil || rotated.equalSecrets(creds) || rotated.Token != "" {
		return "", 0, err
	}
	return a.requestToken(ctx, ch, rotated)
}

func (a *authorizer) requestToken(
	ctx context.Context, ch challenge, creds Credentials,
) (token string, ttl time.Duration, err error) {
	req, err := a.registry.tokenRequest(ch, creds)
	if err != nil {
		return "", 0, err
	}

	if !sameOrigin(req.URL, a.registry.base) {
		a.pool().preconnect(ctx, a.registry.base)
	}

	resp, err := a.roundTrip(ctx, req) //nolint:bodyclose // readTokenResponse closes it
	if err != nil {
		return "", 0, err
	}
	return readTokenResponse(resp)
}

// preconnectRealm connects to Config.AuthRealm while the first request is waiting for the registry's challenge. It does
// not request a token, because the registry may be a transparent mirror with a different challenge, or with none.
func (a *authorizer) preconnectRealm(ctx context.Context) {
	g := a.registry
	if g.hasStarted.Swap(true) || g.lastChallenge.get("").scheme != "" {
		return
	}

	realm, err := g.tokenServiceURL(challenge{realm: g.cfg.AuthRealm})
	if err == nil && !sameOrigin(realm, g.base) {
		a.pool().preconnect(ctx, realm)
	}
}

// readTokenResponse reads and closes a token service's response. It maps 404 to oci.ErrUnavailable, because here that
// status does not mean that content is missing.
func readTokenResponse(resp *http.Response) (token string, ttl time.Duration, err error) {
	defer discard(resp)
	switch err := statusError(resp); {
	case isRedirect(resp):
		return "", 0, tokenRedirectError(resp)
	case errors.Is(err, oci.ErrNotFound), errors.Is(err, oci.ErrNameUnknown), errors.Is(err, oci.ErrUnsupported):
		return "", 0, fmt.Errorf("%w: token service returned status %d", oci.ErrUnavailable, resp.StatusCode)
	case err != nil:
		return "", 0, err
	}

	return readToken(resp.Body)
}

// tokenRedirectError returns the error for a redirect by the token service. Such redirects are never followed, because
// a 401 from a sign-in page would look like the upstream's denial and invalidate cached tags.
func tokenRedirectError(resp *http.Response) error {
	destination := "an invalid URL"
	if target, err := redirectTarget(resp.Request.URL, resp); err == nil {
		destination = target.Host
	}

	cause := responseError(fmt.Sprintf("the token service redirected the request to %.200s", destination))
	return fmt.Errorf("%w: %w", oci.ErrUnavailable, cause)
}

// tokenRequest builds a token request. It returns an error rather than send credentials to an untrusted host.
func (g *registry) tokenRequest(ch challenge, creds Credentials) (*http.Request, error) {
	realm, err := g.tokenServiceURL(ch)
	if err != nil {
		return nil, err
	}
	if !creds.isZero() && !g.maySendCredentialsTo(realm) {
		return nil, fmt.Errorf(
			"%w: cannot send credentials to the registry's token service %s because it is not trusted",
			oci.ErrUnauthorized, realm.Host)
	}

	realm.Fragment = ""
	req := newRequest(http.MethodGet, realm)
	req.Header.Set("Accept", "application/json")
	if creds.IdentityToken != "" {
		setRefreshForm(req, ch, creds)
		return req, nil
	}

	query := realm.Query()
	if ch.service != "" {
		query.Set("service", ch.service)
	}
	for scope := range strings.FieldsSeq(ch.scope) {
		query.Add("scope", scope)
	}
	if !creds.isZero() {
		query.Set("account", creds.Username)
		req.Header.Set("Authorization", basicAuthorization(creds))
	}
	realm.RawQuery = query.Encode()

	return req, nil
}

// setRefreshForm turns req into an OAuth2 POST request that exchanges a refresh token for an access token. See "Docker
// Registry v2 authentication using OAuth2" in the distribution documentation.
func setRefreshForm(req *http.Request, ch challenge, creds Credentials) {
	form := url.Values{
		"grant_type":    {"refresh_token"},
		"refresh_token": {string(creds.IdentityToken)},
		"service":       {ch.service},
		"client_id":     {clientID},
		"scope":         {ch.scope},
	}.Encode()

	req.Method = http.MethodPost
	req.ContentLength = int64(len(form))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	req.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(strings.NewReader(form)), nil }
	req.Body, _ = req.GetBody()
}

// readToken parses a token response. ttl is 90% of the token's lifetime, to allow for the time since it was issued.
func readToken(body io.Reader) (token string, ttl time.Duration, err error) {
	raw, err := io.ReadAll(io.LimitReader(body, maxTokenResponse+1))
	if err != nil {
		return "", 0, &transient{error: fmt.Errorf("%w: read token: %w", oci.ErrUnavailable, err)}
	}
	if len(raw) > maxTokenResponse {
		return "", 0, fmt.Errorf("%w: token service returned more than %d bytes", oci.ErrUnavailable, maxTokenResponse)
	}

	var reply struct {
		Token       string
		AccessToken string  `json:"access_token"`
		ExpiresIn   float64 `json:"expires_in"`
	}
	if json.Unmarshal(raw, &reply) != nil {
		return "", 0, fmt.Errorf("%w: token service returned invalid JSON", oci.ErrUnavailable)
	}

	token = cmp.Or(reply.Token, reply.AccessToken)
	if !validToken(token) {
		return "", 0, fmt.Errorf("%w: token service returned no token", oci.ErrUnavailable)
	}

	ttl = defaultTokenTTL
	if reply.ExpiresIn > 0 {
		ttl = time.Duration(min(reply.ExpiresIn, maxTokenTTL.Seconds()) * float64(time.Second))
	}
	return token, ttl * 9 / 10, nil
}

// validToken reports whether token consists of 1 to oci.MaxTokenBytes printable ASCII characters and contains no
// spaces.
func validToken(token string) bool {
	for i := range len(token) {
		if token[i] <= ' ' || token[i] >= 0x7f {
			return false
		}
	}
	return token != "" && len(token) <= oci.MaxTokenBytes
}

// tokenServiceURL parses and validates the challenge's realm, which is untrusted input from the registry.
func (g *registry) tokenServiceURL(ch challenge) (*url.URL, error) {
	realm, err := url.Parse(ch.realm)
	if err != nil || !isHTTP(realm) || realm.User != nil {
		return nil, fmt.Errorf("%w: registry specified an invalid token service URL", oci.ErrUnavailable)
	}
	if realm.Scheme == "http" && g.base.Scheme == "https" {
		return nil, fmt.Errorf("%w: the registry's token service %s does not use TLS", oci.ErrUnauthorized, realm.Host)
	}
	return realm, nil
}

// maySendCredentialsTo reports whether the token service at realm is trusted with credentials. It must be on the
// registry's host, in the registry's registrable domain, or on the same host as Config.AuthRealm.
func (g *registry) maySendCredentialsTo(realm *url.URL) bool {
	host, own := strings.ToLower(realm.Hostname()), strings.ToLower(g.base.Hostname())
	if host == own {
		return true
	}

	configured, err := url.Parse(g.cfg.AuthRealm)
	if err == nil && strings.EqualFold(configured.Hostname(), host) && host != "" {
		return true
	}

	if net.ParseIP(host) != nil || net.ParseIP(own) != nil {
		return false
	}
	domain, err1 := publicsuffix.EffectiveTLDPlusOne(host)
	ownDomain, err2 := publicsuffix.EffectiveTLDPlusOne(own)
	return err1 == nil && err2 == nil && domain == ownDomain
}
