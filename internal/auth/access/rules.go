package access

import (
	"slices"

	"github.com/pullonce/pullonce/internal/auth"
)

// Names that stand for many clients in Rule.Who.
const (
	WhoAll       = "*"         // every user
	WhoAnonymous = "anonymous" // everybody, with or without a login
)

// A Rule allows some users some actions on the repositories that match a pattern.
type Rule struct {
	Match auth.Pattern `json:"match"`
	Who   []string     `json:"who"`
	Allow auth.Action  `json:"allow"`
}

// Rules define what users may do with hosted repositories. A repository that any rule matches is accessible only to
// those named in its rules, and the actions of all matching rules add up. Any other repository can be read by
// everybody, and written and deleted by every user.
type Rules []Rule

// allowed returns the actions that a user may perform on the repository path: all actions that any matching rule
// allows. If no rule matches the path, everybody may read, and logged-in users may also write and delete. An empty user
// is an anonymous client.
func (r Rules) allowed(user, path string) auth.Action {
	actions, matched := auth.Action(0), false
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

// allowedEverywhere returns the actions that a user may perform on every repository, whatever its path. It may leave
// out actions that only several rules with different patterns together allow everywhere. An empty user is an anonymous
// client.
func (r Rules) allowedEverywhere(user string) auth.Action {
	anyPath, everyRule := auth.Action(0), auth.RegistryActions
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

// forUser returns the rules with what they allow one user, and without the names of other users. The result of allowed
// stays the same for this user. An empty user is an anonymous client.
func (r Rules) forUser(user string) Rules {
	own := make(Rules, len(r))
	for i, rule := range r {
		own[i] = Rule{Match: rule.Match, Who: []string{WhoAnonymous}, Allow: rule.allowed(user)}
	}
	return own
}

// allowedByDefault returns the actions that a user may perform on a repository without rules.
func allowedByDefault(user string) auth.Action {
	if user == "" {
		return auth.Read
	}
	return auth.Read | auth.Write | auth.Delete
}

// withList returns a, with List if a has Read.
func withList(a auth.Action) auth.Action {
	if a&auth.Read != 0 {
		return a | auth.List
	}
	return a
}

// allowed returns the actions that the rule allows a user.
func (r Rule) allowed(user string) auth.Action {
	for _, who := range r.Who {
		namesUser := user != "" && (who == WhoAll || who == user)
		if who == WhoAnonymous || namesUser {
			return r.Allow
		}
	}
	return 0
}
