package upstream

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// loginPause is how long to wait before resending rejected credentials, because failed logins can lock an account.
const loginPause = 5 * time.Minute

// A refusedLogin records that the upstream rejected the farm's credentials, as opposed to denying access to one
// repository.
type refusedLogin struct {
	creds Credentials
	err   error // wraps ErrLogin
	at    time.Time
}

// pausedLogin returns the error of a recently rejected login, unless the credentials have changed since.
func (a *authorizer) pausedLogin(ctx context.Context) error {
	refused := a.refusedLogin.Load()
	if refused == nil || time.Since(refused.at) > loginPause {
		return nil
	}
	a.source.expire()
	if creds, err := a.source.get(ctx); err == nil && !creds.equalSecrets(refused.creds) {
		return nil
	}
	return refused.err
}

// checkLogin returns an error while rejected credentials are paused. If Docker Hub was recently rejecting all clients,
// it first checks whether that outage is over, which lifts the pause.
func (c *Client) checkLogin(ctx context.Context, a *authorizer) error {
	err := a.pausedLogin(ctx)
	if _, sinceLast := c.health.refusesAll(); err == nil || !c.IsDockerHub() || sinceLast > problemLifetime {
		return err
	}
	c.sendCanary(ctx)
	return a.pausedLogin(ctx)
}

// noteLogin records what the result of a request shows about the farm's credentials. It returns err, wrapped in
// ErrLogin if they are the cause.
func (c *Client) noteLogin(ctx context.Context, r request, err error) error {
	a := c.authorizer(r.repository)
	if !a.isFarm || r.kind == kindPing {
		return err
	}
	if err == nil {
		a.refusedLogin.Store(nil)
	}
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	mayConcernLogin := isRefusal(err) || isLimited
	if !mayConcernLogin || errors.Is(err, ErrLogin) {
		return err
	}
	creds, _ := a.source.get(ctx) // zero on error
	ch := c.lastChallenge.get(r.repository)
	gotToken := ch.scheme == schemeBearer && creds.Token == "" && !errors.Is(err, errNoToken)
	if creds.isZero() || gotToken {
		return err
	}
	if isLimited {
		return a.renewPause(creds, err)
	}
	// Test the credentials separately, because many registries report a missing permission and a wrong password alike.
	_, loginErr := share(ctx, &a.flight, "login", c.cfg.AuthTimeout, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, c.logIn(ctx, a, ch, creds)
	})
	if !isRefusal(loginErr) {
		return err
	}
	if c.IsDockerHub() {
		c.RefusesEverybody(ctx) // lets Stats report an outage rather than invalid credentials
	}
	err = fmt.Errorf("%w: %w", ErrLogin, err)
	a.refusedLogin.Store(&refusedLogin{creds: creds, err: err, at: time.Now()})
	return err
}

// renewPause handles a 429 response to a login. If creds were rejected before, the account is probably locked, so it
// restarts the pause and returns the earlier rejection. Otherwise it returns err.
func (a *authorizer) renewPause(creds Credentials, err error) error {
	refused := a.refusedLogin.Load()
	if refused == nil || !creds.equalSecrets(refused.creds) {
		return err
	}
	a.refusedLogin.CompareAndSwap(refused, &refusedLogin{creds: creds, err: refused.err, at: time.Now()})
	return refused.err
}

// logIn sends credentials without naming a repository, as docker login does.
func (c *Client) logIn(ctx context.Context, a *authorizer, ch challenge, creds Credentials) error {
	if ch.scheme == schemeBearer && creds.Token == "" {
		_, _, err := a.requestToken(ctx, ch, creds)
		return err
	}
	authorization, err := a.authorizationFor(ctx, ch, "", creds)
	if err != nil {
		return err
	}
	r := request{method: http.MethodGet, authorizer: a}
	resp, err := c.sendTo(ctx, r, c.registryURL(r), authorization)
	if err != nil {
		return err
	}
	defer discard(resp)
	return statusError(resp)
}

// loginProblem describes the first of the farm's credentials that does not work, or returns "".
func (c *Client) loginProblem() string {
	for _, rule := range c.authorizers.Load().rules {
		if last := rule.authorizer.source.last.Load(); last != nil && last.err != nil {
			return fmt.Sprintf("the farm's credentials for %s cannot be read: %v", rule.match, last.cause)
		}
		refused := rule.authorizer.refusedLogin.Load()
		switch {
		case refused == nil:
		case refused.creds.Username != "":
			return "the registry is rejecting the farm's credentials for user " + refused.creds.Username
		default:
			return fmt.Sprintf("the registry is rejecting the farm's credentials for %s", rule.match)
		}
	}
	return ""
}

func (c *Client) forgetRefusedLogins() {
	for _, rule := range c.authorizers.Load().rules {
		rule.authorizer.refusedLogin.Store(nil)
	}
}

// The canary is an official image. If Docker Hub denies access to it, it is assumed to be rejecting all clients.
const canaryPath, canaryTag = "library/hello-world", "latest"

// IsDockerHub reports whether the upstream is Docker Hub itself, and not a proxy for it.
func (c *Client) IsDockerHub() bool { return c.base.Host == "registry-1.docker.io" }

// RefusesEverybody reports whether the upstream is Docker Hub and denies access even to an official image, provided
// that this began less than a day ago. Such an outage would otherwise look as if all repositories had become private.
func (c *Client) RefusesEverybody(ctx context.Context) bool {
	if c.cfg.Name != oci.DockerHub {
		return false
	}
	if _, sinceLast := c.health.refusesAll(); sinceLast > canaryLifetime {
		c.sendCanary(ctx)
	}
	sinceFirst, _ := c.health.refusesAll()
	return sinceFirst < maxRefusalOutage
}

// sendCanary requests the canary image and updates c.health. An inconclusive response leaves the previous result in
// place.
func (c *Client) sendCanary(ctx context.Context) {
	_, _ = share(ctx, &c.canary, "", c.cfg.AuthTimeout, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, c.As(Anonymous()).requestCanary(ctx)
	})
}

func (c *Client) requestCanary(ctx context.Context) error {
	r, _, err := c.manifestRequest(canaryPath, canaryTag, nil)
	if err != nil {
		return err
	}
	r.method, r.kind = http.MethodHead, kindOther
	a, err := c.open(ctx, r)
	if isRefusal(err) {
		cause := CauseOutage
		if errors.Is(err, oci.ErrDenied) {
			cause = CauseAddress
		}
		c.health.noteRefusesAll()
		c.health.noteProbeProblem("the registry is denying all requests, even for official images", cause)
	}
	if err != nil {
		return err
	}
	return a.Close()
}
