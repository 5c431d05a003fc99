package access

import (
	"slices"

	"github.com/pullonce/pullonce/internal/auth"
)

// Special values for Rule.Who.
const (
	WhoAll       = "*"         // any authenticated user
	WhoAnonymous = "anonymous" // any client, authenticated or not
)

// A Rule grants actions to a set of users on the repositories that match a pattern.
type Rule struct {
	Match auth.Pattern `json:"match"`
	Who   []string     `json:"who"`
	Allow auth.Action  `json:"allow"`
}

// Rules define what clients may do with hosted repositories. A client gets the combined permissions of all rules that
// match a repository. If no rule matches, all clients may read, and authenticated users may also write and delete.
type Rules []Rule

// allowed returns the actions that user may perform on the repository at path. An empty user is an anonymous client.
func (r Rules) allowed(user, path string) auth.Action {
	actions := auth.Action(0)
	matched := false
	for _, rule := range r {
		if rule.Match.Match(path) {
			matched = true
			actions |= rule.allowed(user)
		}
	}

	if !matched {
		actions = allowedByDefault(user)
	}
	return withList(actions)
}

// allowedEverywhere returns the actions that user may perform on every repository. The result is conservative: it may
// omit an action that is allowed everywhere only through a combination of rules. An empty user is an anonymous client.
func (r Rules) allowedEverywhere(user string) auth.Action {
	anyPath := auth.Action(0)
	everyRule := auth.RegistryActions
	for _, rule := range r {
		actions := rule.allowed(user)
		if rule.Match.All {
			anyPath |= actions
		}
		everyRule &= actions
	}

	if slices.ContainsFunc(r, func(rule Rule) bool { return rule.Match.All }) {
		return withList(anyPath)
	}
	return withList(everyRule & allowedByDefault(user))
}

// forUser returns a copy of r that grants user the same permissions but contains no user names. An empty user is an
// anonymous client.
func (r Rules) forUser(user string) Rules {
	own := make(Rules, len(r))
	for i, rule := range r {
		own[i] = Rule{Match: rule.Match, Who: []string{WhoAnonymous}, Allow: rule.allowed(user)}
	}
	return own
}

// allowedByDefault returns the actions that user may perform on a repository that no rule matches.
func allowedByDefault(user string) auth.Action {
	if user == "" {
		return auth.Read
	}
	return auth.Read | auth.Write | auth.Delete
}

func withList(a auth.Action) auth.Action {
	if a&auth.Read != 0 {
		return a | auth.List
	}
	return a
}

func (r Rule) allowed(user string) auth.Action {
	for _, who := range r.Who {
		namesUser := user != "" && (who == WhoAll || who == user)
		if who == WhoAnonymous || namesUser {
			return r.Allow
		}
	}
	return 0
}
