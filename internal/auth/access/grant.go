package access

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

// A Grant is an Authority's verdict on one login: what it allows on all hosted repositories. Nodes exchange it as JSON.
type Grant struct {
	// Open means that the farm has no access control and needs no login. Only ReadOnly can be set then.
	Open bool `json:"open,omitempty"`
	// ReadOnly means that an open farm takes no writes.
	ReadOnly bool `json:"read_only,omitempty"`
	// Wrong means that the user, the password or the token is wrong. The login then allows nothing.
	Wrong bool `json:"wrong,omitempty"`
	// RetryAfter is nonzero if the login was not checked because the node has sent too many. It says when to retry.
	RetryAfter time.Duration `json:"retry_after,omitempty"`

	User  string `json:"user,omitempty"`  // "" for anonymous clients and for tokens
	Rules Rules  `json:"rules,omitempty"` // all rules of the farm, each with what it allows this login
	Token *token `json:"token,omitempty"` // nil unless the login is a token
	// Deploy matches the whole names of the repositories that the user may deploy.
	Deploy []auth.Pattern `json:"deploy,omitempty"`

	// Realm and Service tell clients where they get a token. They are empty when the farm has no token service.
	Realm   string `json:"realm,omitempty"`
	Service string `json:"service,omitempty"`

	unconfirmed error // why no server responded, if this is a stale Grant from the cache
}

// isUsableFor reports whether g may authorize the action. A Grant that no server has confirmed authorizes only reads.
func (g *Grant) isUsableFor(action auth.Action) bool {
	return g.unconfirmed == nil || action&^(auth.Read|auth.List) == 0
}

// allowed returns the actions that the login allows on the repository with that path.
func (g *Grant) allowed(path string) auth.Action {
	if g.Wrong || g.RetryAfter > 0 {
		return 0
	}
	actions := g.Rules.allowed(g.User, path)
	if g.Token != nil {
		actions |= g.Token.allowed(path)
	}
	return actions
}

// allowedEverywhere returns the actions that the login allows on every repository. It may leave out actions that only
// several rules together allow everywhere.
func (g *Grant) allowedEverywhere() auth.Action {
	if g.Wrong || g.RetryAfter > 0 {
		return 0
	}
	actions := g.Rules.allowedEverywhere(g.User)
	if g.Token != nil && g.Token.ListAll {
		actions |= auth.List
	}
	return actions
}
