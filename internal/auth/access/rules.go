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
// match a repository, and no others.
type Rules []Rule

// allowed returns the actions that user may perform on the repository at path. An empty user is an anonymous client.
func (r Rules) allowed(user, path string) auth.Action {
	actions := auth.Action(0)
	for _, rule := range r {
		if rule.Match.Match(path) {
			actions |= rule.allowed(user)
		}
	}
	return withList(actions)
}

// allowedEverywhere returns the actions that user may perform on every repository. An empty user is an anonymous
// client.
func (r Rules) allowedEverywhere(user string) auth.Action {
	return r.allowed(user, "") // only the pattern "*" matches an empty path
}

// forUser returns the rules for the Grant of user, without any user names. An empty user is an anonymous client.
//
// The last rule matches every repository and carries the farm's default, so that the servers alone decide it. If the
// farm has no rules, that rule lets every authenticated user read, write and delete. Otherwise, it grants nothing.
func (r Rules) forUser(user string) Rules {
	fallback := Rule{Match: auth.Pattern{All: true}, Who: []string{WhoAll}}
	if len(r) == 0 {
		fallback.Allow = auth.Read | auth.Write | auth.Delete
	}

	own := append(slices.Clone(r), fallback)
	for i, rule := range own {
		own[i] = Rule{Match: rule.Match, Who: []string{WhoAnonymous}, Allow: rule.allowed(user)}
	}
	return own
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
