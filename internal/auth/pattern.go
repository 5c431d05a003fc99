package auth

import (
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Pattern matches the paths of repositories: "library/app" matches only that one, "team/*" matches all paths below
// team, at any depth, and "*" matches every path. The zero Pattern matches none.
type Pattern struct {
	prefix string // includes the trailing slash; empty if All is set
	exact  string
	All    bool
}

// ParsePattern parses a Pattern: a path such as team/app, a prefix such as team/*, or *.
func ParsePattern(text string) (Pattern, error) {
	if text == "*" {
		return Pattern{All: true}, nil
	}
	path, below := strings.CutSuffix(text, "/*")
	if err := oci.CheckPath(path); err != nil {
		return Pattern{}, fmt.Errorf(
			"invalid pattern %.100q: expected a repository (team/app), a prefix (team/*) or *", text)
	}
	if below {
		return Pattern{prefix: path + "/"}, nil
	}
	return Pattern{exact: path}, nil
}

// Match reports whether the pattern matches the path of a repository.
func (p Pattern) Match(path string) bool {
	switch {
	case p.All:
		return true
	case p.prefix != "":
		return strings.HasPrefix(path, p.prefix)
	}
	return p.exact != "" && path == p.exact
}

// String returns the pattern in the syntax of ParsePattern.
func (p Pattern) String() string {
	switch {
	case p.All:
		return "*"
	case p.prefix != "":
		return p.prefix + "*"
	}
	return p.exact
}

// MarshalText returns the same as String, for JSON.
func (p Pattern) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText sets p to the pattern in text, such as team/*.
func (p *Pattern) UnmarshalText(text []byte) (err error) {
	*p, err = ParsePattern(string(text))
	return err
}
