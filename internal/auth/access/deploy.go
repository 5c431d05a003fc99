package access

import (
	"context"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// A Deployer is an authenticated user with permission to warm and pin images from certain repositories. The zero
// Deployer has no permissions.
type Deployer struct {
	User  string
	names []auth.Pattern
}

// May reports whether the user may deploy from repo.
func (d Deployer) May(repo oci.Repository) bool {
	return slices.ContainsFunc(d.names, func(p auth.Pattern) bool { return p.Match(repo.String()) })
}

// Deployer authenticates the caller and returns its deploy permissions. If confirm is true, the permissions are read
// from the catalog leader.
//
// It returns an UnauthorizedError if the credentials are missing or invalid, a TooManyLoginsError after too many
// attempts, and a DeniedError if the user has no deploy permissions.
func (p *Policy) Deployer(ctx context.Context, c auth.Caller, confirm bool) (Deployer, error) {
	g, err := p.grantOf(ctx, c, auth.Deploy) // always called, because it enforces the failed-login delay
	if err == nil && g.User != "" && confirm {
		g, err = p.grantFor(ctx, auth.Request{Caller: c, ConfirmAt: time.Now()})
	}

	switch {
	case err != nil:
		return Deployer{}, err
	case g.Expired:
		return Deployer{}, &auth.UnauthorizedError{Message: errExpired.Error()}
	case g.User == "":
		return Deployer{}, &auth.UnauthorizedError{Message: "wrong user or password"}
	case len(g.Deploy) == 0:
		return Deployer{}, &auth.DeniedError{
			Message: "no rule allows this user to deploy; run `p2pctl user permissions` on a server to see the rules",
		}
	}

	return Deployer{User: g.User, names: g.Deploy}, nil
}

// patternsFor returns the patterns of all rules that grant the user at least one action.
func (r Rules) patternsFor(user string) (patterns []auth.Pattern) {
	for _, rule := range r {
		if rule.allowed(user) != 0 {
			patterns = append(patterns, rule.Match)
		}
	}
	return patterns
}
