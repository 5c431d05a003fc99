package access

import (
	"context"
	"log/slog"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
)

// A Policy decides what clients may do with hosted repositories. It implements pushapi.Access.
//
// Without access control, all clients may read, and loopback clients may also write unless the Grant is ReadOnly. With
// access control, the client's Grant applies regardless of its address.
type Policy struct {
	prefix     string
	cache      *grantCache
	log        *slog.Logger
	failureLog *rate.Limiter
}

// NewPolicy returns a Policy that calls fetch to obtain Grants. prefix is the registry name of hosted repositories,
// such as "farm.internal". Failed logins are logged at a limited rate.
func NewPolicy(prefix string, fetch GrantFunc, log *slog.Logger) *Policy {
	return &Policy{
		prefix:     prefix,
		cache:      newGrantCache(fetch),
		log:        log,
		failureLog: rate.NewLimiter(rate.Every(time.Second), 10),
	}
}

// Login returns nil if the caller's credential is valid or the farm has no access control. It returns an
// UnauthorizedError for a missing or wrong credential, and a TooManyLoginsError after too many attempts. Verifying an
// uncached password requires a reachable server and takes a fraction of a second.
func (p *Policy) Login(ctx context.Context, c auth.Caller) error {
	g, err := p.grantOf(ctx, c, 0)
	if err != nil {
		return err
	}
	loggedIn := c.Authorization != "" && !g.Wrong
	if g.Open || loggedIn {
		return nil
	}
	return p.unauthorized(c, g, "", 0)
}

// TokenService returns the URL and service name of the farm's external token service. They are empty if it has none.
func (p *Policy) TokenService(ctx context.Context) (realm, service string, err error) {
	g, err := p.grantOf(ctx, auth.Caller{}, 0)
	if err != nil {
		return "", "", err
	}
	return g.Realm, g.Service, nil
}

// Allow returns nil if the caller may perform the requested action on the hosted repository. The result does not depend
// on whether the repository exists.
//
// Allow returns an UnauthorizedError if the client should retry with other credentials, a DeniedError if the user lacks
// permission, and a TooManyLoginsError after too many attempts. Invalid credentials are rejected even if the repository
// allows anonymous access. As an exception, a client that uses the farm as a mirror can read anonymously even if it
// sends a token, which may belong to an upstream.
//
// While no server is reachable, Allow authorizes only reads, using cached Grants.
func (p *Policy) Allow(ctx context.Context, r auth.Request) error {
	c := r.Caller

	// Try anonymous access first, because the token may be intended for an upstream. Once Docker has obtained an
	// upstream's token through a mirror, it sends that token with every request to the mirror.
	if _, hasToken := c.Authorization.Bearer(); hasToken && !c.UsesFarmName && r.Action == auth.Read {
		anonymous := r
		anonymous.Caller.Authorization = ""
		if p.Allow(ctx, anonymous) == nil {
			return nil
		}
	}

	_, err := p.Authorize(ctx, r)
	return err
}

// Authorize is like Allow, but also returns who the caller is. It makes no exception for an upstream's token.
func (p *Policy) Authorize(ctx context.Context, r auth.Request) (audit.Actor, error) {
	g, err := p.grantFor(ctx, r)
	if err != nil {
		return audit.Actor{}, err
	}

	user := g.User
	if g.Token != nil {
		user = g.Token.Subject
	}
	return audit.Actor{User: user, Anonymous: user == ""}, p.check(g, r)
}

// check returns an error unless g permits r.
func (p *Policy) check(g *Grant, r auth.Request) error {
	c := r.Caller
	path := r.Repository.Path
	action := r.Action

	switch {
	case g.Open:
		return allowWithoutAuth(c, g, action)
	case g.allowed(path)&action == action:
		return nil
	case g.User != "":
		return &auth.DeniedError{
			Message: "this user does not have " + action.String() + " permission for this repository",
		}
	}

	return p.unauthorized(c, g, path, action)
}

// Everywhere reports whether the caller may perform action on every hosted repository. It returns false if the
// credential is invalid or cannot be checked.
func (p *Policy) Everywhere(ctx context.Context, c auth.Caller, action auth.Action) bool {
	g, err := p.grantOf(ctx, c, action)
	if err != nil {
		return false
	}
	if g.Open {
		return allowWithoutAuth(c, g, action) == nil
	}
	return g.allowedEverywhere()&action == action
}

// IsOpen reports whether the farm currently has no access control, so that any client can read its hosted images. If
// so, isReadOnly reports whether it rejects pushes. IsOpen needs a quorum.
func (p *Policy) IsOpen(ctx context.Context) (isOpen, isReadOnly bool, _ error) {
	g, err := p.grantFor(ctx, auth.Request{ConfirmAt: time.Now()})
	if err != nil {
		return false, false, err
	}
	return g.Open, g.ReadOnly, nil
}

// confirmKey is the context key that carries Request.ConfirmAt to Authority.Grant.
type confirmKey struct{}

// grantFor returns the Grant that applies to r. If r.ConfirmAt is set, it bypasses the cache and always fetches a new
// Grant.
func (p *Policy) grantFor(ctx context.Context, r auth.Request) (*Grant, error) {
	if r.ConfirmAt.IsZero() {
		return p.grantOf(ctx, r.Caller, r.Action)
	}
	g, _, err := p.cache.fetch(context.WithValue(ctx, confirmKey{}, r.ConfirmAt), r.Caller.Authorization)
	if err == nil && g.RetryAfter > 0 {
		err = &auth.TooManyLoginsError{RetryAfter: g.RetryAfter}
	}
	return &g, err
}

// mayBeStale reports whether the request in ctx may be authorized from the local catalog replica, which can be stale.
func mayBeStale(ctx context.Context) bool { return ctx.Value(confirmKey{}) == nil }

// grantOf returns the Grant for c's credential and logs failed logins. The log omits the user name, because users
// sometimes enter their password in its place.
func (p *Policy) grantOf(ctx context.Context, c auth.Caller, action auth.Action) (*Grant, error) {
	g, err := p.cache.grantOf(ctx, c, action)
	if err == nil && !g.isUsableFor(action) { // reject writes if the Grant is stale, as they might not be rechecked
		return nil, g.unconfirmed
	}
	if err == nil && g.Wrong && p.failureLog.Allow() {
		p.log.LogAttrs(ctx, slog.LevelWarn, "login failed", slog.String("client", c.Address.String()))
	}
	return g, err
}

// allowWithoutAuth authorizes action in a farm without access control. It returns a DeniedError if the action is not
// allowed.
func allowWithoutAuth(c auth.Caller, g *Grant, action auth.Action) error {
	switch {
	case action&^(auth.Read|auth.List) == 0:
		return nil
	case g.ReadOnly:
		return &auth.DeniedError{Message: "pushing or deleting hosted images requires a user account, " +
			"but none exists: " +
			"add one with `p2pctl user add NAME`, or set `hosted.anonymous_writes: true` on the servers"}
	case !c.Local:
		return &auth.DeniedError{Message: "pushing or deleting images from another host requires a user account, " +
			"but none exists: " +
			"add one with `p2pctl user add NAME`, or push through a loopback address"}
	}
	return nil
}

// unauthorized returns an UnauthorizedError that asks the client for other credentials.
//
// If the farm has a token service, the error carries a Bearer challenge. Without a token service, it carries a Basic
// challenge if the client used the farm's name. Other clients may be using the farm as a mirror and would respond with
// their upstream password, so they are not challenged.
func (p *Policy) unauthorized(c auth.Caller, g *Grant, path string, action auth.Action) error {
	e := &auth.UnauthorizedError{Message: "log in as a user who has the required permissions"}
	_, hasToken := c.Authorization.Bearer()

	switch {
	case g.Realm != "":
		e.Challenge = `Bearer realm="` + g.Realm + `",service="` + g.Service + `"`
		if path != "" {
			e.Challenge += `,scope="repository:` + path + `:` + tokenScope(action) + `"`
		}
		if hasToken && g.Wrong { // error codes from RFC 6750
			e.Challenge += `,error="invalid_token"`
		} else if hasToken {
			e.Challenge += `,error="insufficient_scope"`
		}
	case c.UsesFarmName:
		e.Challenge = `Basic realm="` + p.prefix + `"`
	default:
		e.Message = "this needs a login, which works only under the host name " + p.prefix +
			": log in to that name, and start the image name with it, as in " + p.prefix + ":5000/team/app"
	}

	return e
}
