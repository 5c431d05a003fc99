package upstream

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"time"
)

// ErrNoPullToken indicates that Client.PullToken cannot obtain a token restricted to pulls from one repository.
var ErrNoPullToken = errors.New(
	"the upstream does not issue tokens that are restricted to pulling from a single repository")

// PullToken returns a token for c's identity that allows only pulls from the repository at path. The token is typically
// valid for a few minutes. Another node can use it with ClientIdentity("Bearer "+token), without access to the
// credentials.
//
// PullToken returns ErrNoPullToken if the upstream does not issue such tokens, or if the identity uses a client
// certificate.
func (c *Client) PullToken(ctx context.Context, path string) (token Secret, expires time.Time, err error) {
	what := "get a pull token for " + path
	limited, cancel := context.WithTimeoutCause(ctx, c.cfg.AuthTimeout, errNoFirstByte)
	defer cancel()

	a := c.authorizer(path)
	if a.isFarm && c.cfg.CertFile != "" { // the other node would also need the client certificate
		return "", time.Time{}, c.wrapError(ctx, what, ErrNoPullToken)
	}
	if err := a.checkLoginBackoff(limited); err != nil {
		return "", time.Time{}, c.wrapError(ctx, what, err)
	}

	if a.clientToken == "" && c.lastChallenge.get(path).scheme == "" {
		if err := c.Ping(limited); err != nil { // discover the token service
			return "", time.Time{}, err
		}
	}

	authorization, err := a.authorize(limited, path, anyToken)
	if err != nil {
		return "", time.Time{}, c.wrapError(ctx, what, err)
	}

	text, _ := strings.CutPrefix(authorization, "Bearer ")
	expires, ok := pullTokenExpiry(text, c.prefix+path, time.Now())
	if !ok {
		return "", time.Time{}, c.wrapError(ctx, what, ErrNoPullToken)
	}
	return Secret(text), expires, nil
}

// IsPublic reports whether the token service currently grants anonymous pulls from the repository at path. This works
// even while the registry rate-limits anonymous requests. It returns false if the token does not list its permissions.
func (c *Client) IsPublic(ctx context.Context, path string) bool {
	a := c.authorizers.Load().anonymous
	ch := c.lastChallenge.get(path)
	if ch.scheme != schemeBearer {
		return false
	}

	ctx, cancel := context.WithTimeoutCause(ctx, c.cfg.AuthTimeout, errNoFirstByte)
	defer cancel()

	ch.scope = a.scopeFor(path)
	token, _, err := a.fetchToken(ctx, ch) // bypass the cache: the repository may have become private
	_, grantsPulls := pullTokenExpiry(token, c.prefix+path, time.Now())
	return err == nil && grantsPulls
}

// pullTokenExpiry returns the token's expiry time, capped at maxTokenTTL from now. ok reports whether the token is an
// unexpired JWT that grants only pulls from the repository at path (see the "Docker Registry v2 Bearer token
// specification"). The signature is not verified.
//
// Tokens in other formats are rejected, because they may contain the user's encoded password.
func pullTokenExpiry(token, path string, now time.Time) (expires time.Time, ok bool) {
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		return time.Time{}, false
	}
	raw, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil {
		return time.Time{}, false
	}

	var claims struct {
		Expires float64 `json:"exp"`
		Access  []struct {
			Type, Name string
			Actions    []string
		}
	}
	if json.Unmarshal(raw, &claims) != nil || len(claims.Access) == 0 {
		return time.Time{}, false
	}

	for _, granted := range claims.Access {
		if granted.Type != "repository" || granted.Name != path || !slices.Equal(granted.Actions, []string{"pull"}) {
			return time.Time{}, false
		}
	}

	left := defaultTokenTTL
	if claims.Expires > 0 {
		left = time.Duration(min(claims.Expires-float64(now.Unix()), maxTokenTTL.Seconds()) * float64(time.Second))
	}
	return now.Add(left), left > 0
}
