package upstream

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// loginBackoff is how long to wait before resending rejected credentials, because failed logins can lock an account.
const loginBackoff = 5 * time.Minute

// A loginDenial records that the upstream rejected the farm's credentials, as opposed to denying access to one
// repository.
type loginDenial struct {
	creds Credentials
	err   error // wraps ErrFarmCredentials
	at    time.Time
}

// checkLoginBackoff returns the previous login error if the upstream rejected the current credentials less than
// loginBackoff ago.
func (a *authorizer) checkLoginBackoff(ctx context.Context) error {
	rejected := a.loginDenial.Load()
	if rejected == nil || time.Since(rejected.at) > loginBackoff {
		return nil
	}
	a.source.expire()
	if creds, err := a.source.get(ctx); err == nil && !creds.equalSecrets(rejected.creds) {
		return nil
	}
	return rejected.err
}

// checkLogin is like checkLoginBackoff, but accounts for Docker Hub outages. If Docker Hub was recently rejecting all
// clients, checkLogin tests whether it has recovered and, if so, clears the backoff.
func (c *Client) checkLogin(ctx context.Context, a *authorizer) error {
	err := a.checkLoginBackoff(ctx)
	if _, sinceLast := c.health.canaryDenialAges(); err == nil || !c.IsDockerHub() || sinceLast > problemLifetime {
		return err
	}
	c.sendCanary(ctx)
	return a.checkLoginBackoff(ctx)
}

// recordLogin updates the login backoff after a request that returned err. If the farm's credentials caused the
// failure, it wraps err in ErrFarmCredentials. Otherwise, it returns err unchanged.
func (c *Client) recordLogin(ctx context.Context, r request, err error) error {
	a := c.authorizer(r.repository)
	if !a.isFarm || r.kind == kindPing {
		return err
	}
	if err == nil {
		a.loginDenial.Store(nil)
	}

	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	mayConcernCreds := oci.IsDenial(err) || isLimited
	if !mayConcernCreds || errors.Is(err, ErrFarmCredentials) {
		return err
	}

	creds, _ := a.source.get(ctx) // zero on error
	ch := c.lastChallenge.get(r.repository)
	gotToken := ch.scheme == schemeBearer && creds.Token == "" && !errors.Is(err, errNoToken)
	if creds.isZero() || gotToken {
		return err
	}
	if isLimited {
		return a.renewLoginBackoff(creds, err)
	}

	// Many registries return the same error for a missing permission and a wrong password, so test the credentials
	// separately.
	_, loginErr := share(ctx, &a.flight, "login", c.cfg.AuthTimeout, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, c.logIn(ctx, a, ch, creds)
	})
	if !oci.IsDenial(loginErr) {
		return err
	}

	if c.IsDockerHub() {
		c.DeniesAll(ctx) // detect an outage, so that Stats does not blame the credentials
	}

	err = fmt.Errorf("%w: %w", ErrFarmCredentials, err)
	a.loginDenial.Store(&loginDenial{creds: creds, err: err, at: time.Now()})
	return err
}

// renewLoginBackoff handles a 429 response to a login. If creds were rejected before, it assumes that the account is
// locked, restarts the backoff and returns the earlier error. Otherwise, it returns err.
func (a *authorizer) renewLoginBackoff(creds Credentials, err error) error {
	rejected := a.loginDenial.Load()
	if rejected == nil || !creds.equalSecrets(rejected.creds) {
		return err
	}
	a.loginDenial.CompareAndSwap(rejected, &loginDenial{creds: creds, err: rejected.err, at: time.Now()})
	return rejected.err
}

// logIn tests credentials without requesting access to a repository, as docker login does.
func (c *Client) logIn(ctx context.Context, a *authorizer, ch challenge, creds Credentials) error {
	if ch.scheme == schemeBearer && creds.Token == "" {
		_, _, err := a.requestToken(ctx, ch, creds)
		return err
	}

	authorization, err := a.authorizationFor(ctx, ch, "", creds, anyToken)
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

// loginProblem returns a description of the first problem with the farm's credentials, or "" if there is none.
func (c *Client) loginProblem() string {
	for _, rule := range c.authorizers.Load().rules {
		if last := rule.authorizer.source.last.Load(); last != nil && last.err != nil {
			return fmt.Sprintf("the farm's credentials for %s cannot be read: %v", rule.match, last.cause)
		}

		rejected := rule.authorizer.loginDenial.Load()
		switch {
		case rejected == nil:
		case rejected.creds.Username != "":
			return "the registry is rejecting the farm's credentials for user " + rejected.creds.Username
		default:
			return fmt.Sprintf("the registry is rejecting the farm's credentials for %s", rule.match)
		}
	}

	return ""
}

func (c *Client) clearLoginDenials() {
	for _, rule := range c.authorizers.Load().rules {
		rule.authorizer.loginDenial.Store(nil)
	}
}

// canaryPath and canaryTag identify the canary, an official public image. A denied request for the canary indicates
// that Docker Hub is rejecting all clients.
const canaryPath, canaryTag = "library/hello-world", "latest"

// IsDockerHub reports whether the upstream is Docker Hub itself, and not a proxy for it.
func (c *Client) IsDockerHub() bool { return c.base.Host == "registry-1.docker.io" }

// DeniesAll reports whether the upstream is Docker Hub and is denying access even to official images. This lets callers
// distinguish an outage from a repository that has become private. It returns false once the denials have lasted a day.
func (c *Client) DeniesAll(ctx context.Context) bool {
	if c.cfg.Name != oci.DockerHub {
		return false
	}
	if _, sinceLast := c.health.canaryDenialAges(); sinceLast > canaryLifetime {
		c.sendCanary(ctx)
	}
	sinceFirst, _ := c.health.canaryDenialAges()
	return sinceFirst < maxDenialOutage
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
	r.method = http.MethodHead
	r.kind = kindOther

	a, err := c.open(ctx, r)
	if oci.IsDenial(err) {
		cause := CauseOutage
		if errors.Is(err, oci.ErrDenied) {
			cause = CauseAddress
		}
		c.health.recordCanaryDenial()
		c.health.recordProbeProblem("the registry is denying all requests, even for official images", cause)
	}
	if err != nil {
		return err
	}

	return a.Close()
}
