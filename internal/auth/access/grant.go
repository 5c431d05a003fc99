package access

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

// A Grant describes a client's permissions on all hosted repositories, as determined by an Authority. Nodes exchange it
// as JSON.
type Grant struct {
	// Open means that the farm has no access control. If it is set, ReadOnly is the only other field in use.
	Open bool `json:"open,omitempty"`
	// ReadOnly means that all writes are rejected. It applies only if Open is set.
	ReadOnly bool `json:"read_only,omitempty"`
	// Wrong means that the user name, password or token is invalid. The Grant then allows nothing.
	Wrong bool `json:"wrong,omitempty"`
	// Expired is set in addition to Wrong if the password is correct, but the account has expired.
	Expired bool `json:"expired,omitempty"`
	// ValidFor, if nonzero, is the time until the account or the password ends. It is relative, so that an agent's
	// clock need not be correct.
	ValidFor time.Duration `json:"valid_for,omitempty"`
	// RetryAfter is how long a rate-limited node must wait before retrying. If it is nonzero, the credentials were not
	// checked.
	RetryAfter time.Duration `json:"retry_after,omitempty"`

	User  string `json:"user,omitempty"`  // "" for anonymous clients and for tokens
	Rules Rules  `json:"rules,omitempty"` // access rules as they apply to this client
	Token *token `json:"token,omitempty"` // nil unless the client sent a token
	// Deploy lists the repositories that the user may deploy from, as patterns that include the registry name.
	Deploy []auth.Pattern `json:"deploy,omitempty"`

	// Realm and Service tell clients where to get a token. They are empty if the farm has no token service.
	Realm   string `json:"realm,omitempty"`
	Service string `json:"service,omitempty"`

	unconfirmed error // why this cached Grant could not be refreshed; nil if it is fresh
}

// isUsableFor reports whether g is fresh enough to authorize action. A stale Grant can authorize only reads.
func (g *Grant) isUsableFor(action auth.Action) bool {
	return g.unconfirmed == nil || action&^(auth.Read|auth.List) == 0
}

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

// allowedEverywhere returns the actions that g allows on every repository.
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
