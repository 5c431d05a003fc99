package upstream

import (
	"context"
	"fmt"
	"log/slog"
	"net/url"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// RelayToken requests a token for pulls from the repository at path, with a client's credentials. It uses the token
// service in Challenge(path), which the client would otherwise contact itself.
//
// It never uses the farm's credentials or client certificate. It caches neither the credentials nor the token, so a
// revoked password fails immediately.
func (c *Client) RelayToken(ctx context.Context, path string, login auth.TokenLogin) (auth.Token, error) {
	if c.clientChallenge(path).scheme == "" { // the node has restarted during a pull
		if err := c.Ping(ctx); err != nil {
			return auth.Token{}, err
		}
	}
	return c.relayToken(ctx, c.clientChallenge(path), login)
}

// RelayTokenTo is like Client.RelayToken for a token service that belongs to no upstream. The service is specified by
// cfg.AuthRealm and cfg.AuthService. scope is a space-separated list.
func RelayTokenTo(
	ctx context.Context, cfg Config, scope string, login auth.TokenLogin, log *slog.Logger,
) (auth.Token, error) {
	cfg.URL = origin(cfg.AuthRealm)
	c, err := New(cfg, log)
	if err != nil {
		return auth.Token{}, err
	}
	defer c.Close()

	ch := challenge{scheme: schemeBearer, realm: cfg.AuthRealm, service: cfg.AuthService, scope: scope}
	return c.relayToken(ctx, ch, login)
}

// origin returns the scheme and host of a URL, or the text itself if it is not a URL.
func origin(text string) string {
	u, err := url.Parse(text)
	if err != nil {
		return text
	}
	return u.Scheme + "://" + u.Host
}

func (c *Client) relayToken(ctx context.Context, ch challenge, login auth.TokenLogin) (auth.Token, error) {
	fail := func(err error) (auth.Token, error) {
		return auth.Token{}, c.wrapError(ctx, "relay a token request", err)
	}

	creds := Credentials{
		Username:      login.User,
		Password:      Secret(login.Password),
		IdentityToken: Secret(login.RefreshToken),
	}
	if err := creds.validate(); err != nil {
		return fail(fmt.Errorf("%w: %w", oci.ErrUnauthorized, err))
	}
	if ch.scheme != schemeBearer {
		return fail(fmt.Errorf("%w: no trusted token service is known", oci.ErrUnavailable))
	}

	releaseSlot, err := c.acquireSlot(ctx, kindOther, c.cfg.AuthTimeout)
	if err != nil {
		return fail(err)
	}
	defer releaseSlot()

	limited, cancel := context.WithTimeoutCause(ctx, c.cfg.AuthTimeout, errNoFirstByte)
	defer cancel()
	token, ttl, err := c.authorizers.Load().anonymous.requestToken(limited, ch, creds)
	if err != nil {
		return fail(c.forIdentity(err))
	}
	return auth.Token{Text: token, TTL: ttl}, nil
}
