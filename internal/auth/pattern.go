package auth

import (
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Pattern matches repository paths. "library/app" matches exactly that path, "team/*" matches every path below team
// at any depth, and "*" matches every path. The zero Pattern matches nothing.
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

// String returns the pattern in the form accepted by ParsePattern.
func (p Pattern) String() string {
	switch {
	case p.All:
		return "*"
	case p.prefix != "":
		return p.prefix + "*"
	}
	return p.exact
}

// MarshalText implements encoding.TextMarshaler. The encoding is the same as returned by String.
func (p Pattern) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler by calling ParsePattern.
func (p *Pattern) UnmarshalText(text []byte) (err error) {
	*p, err = ParsePattern(string(text))
	return err
}
