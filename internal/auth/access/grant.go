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
	// ReadOnly means that an open farm rejects writes.
	ReadOnly bool `json:"read_only,omitempty"`
	// Wrong means that the user name, password or token is invalid. The Grant then allows nothing.
	Wrong bool `json:"wrong,omitempty"`
	// RetryAfter, if nonzero, is how long to wait because the node was rate-limited. The credentials were not checked.
	RetryAfter time.Duration `json:"retry_after,omitempty"`

	User  string `json:"user,omitempty"`  // "" for anonymous clients and for tokens
	Rules Rules  `json:"rules,omitempty"` // all rules, reduced to this client's permissions
	Token *token `json:"token,omitempty"` // nil unless the client sent a token
	// Deploy matches the fully qualified names of the repositories that the user may deploy.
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

// allowed returns the actions that g allows on the repository at path.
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

// allowedEverywhere returns the actions that g allows on every repository. It may omit actions that are allowed
// everywhere only by a combination of rules.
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
