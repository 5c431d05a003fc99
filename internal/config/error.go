package config

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Error lists all problems found in a configuration.
type Error struct {
	Problems []Problem
}

// Problem describes one configuration error or warning.
type Problem struct {
	Source string `json:"source"` // "p2pd.yaml:7", "environment P2PD_ZONE", "flag --zone" or "default"
	Key    string `json:"key"`    // key path; "" if no key is involved or Source already identifies it
	Text   string `json:"text"`
	// IsWarning indicates that the problem does not prevent the node from starting.
	IsWarning bool `json:"warning,omitempty"`

	order int // sort order of the source
	line  int // line number in the file; 0 for other sources
}

// String returns the problem as one line: source, key and text.
func (p Problem) String() string {
	if p.Key == "" {
		return fmt.Sprintf("%s: %s", p.Source, p.Text)
	}
	return fmt.Sprintf("%s: %s: %s", p.Source, p.Key, p.Text)
}

// Error returns all problems, one per line.
func (e *Error) Error() string {
	lines := make([]string, len(e.Problems))
	for i, p := range e.Problems {
		lines[i] = p.String()
	}
	return strings.Join(lines, "\n")
}

type problems struct{ all []Problem }

// add adds one problem for each line of text.
func (p *problems) add(at origin, key, text string) {
	for line := range strings.SplitSeq(text, "\n") {
		p.all = append(p.all, Problem{Source: at.String(), Key: key, Text: line, order: int(at.kind), line: at.line})
	}
}

// err returns an *Error with the problems sorted by source and line, or nil if there are none.
func (p *problems) err() error {
	if len(p.all) == 0 {
		return nil
	}
	slices.SortStableFunc(p.all, func(a, b Problem) int {
		return cmp.Or(cmp.Compare(a.order, b.order), cmp.Compare(a.line, b.line))
	})
	return &Error{Problems: p.all}
}

type originKind int

const (
	fromFile originKind = iota
	fromEnvironment
	fromFlag
	fromDefault
)

// origin is the source of a value.
type origin struct {
	kind originKind
	name string // path of the file, or name of the variable or flag
	line int    // line number; 0 means the whole file
}

// String formats the origin for use as Problem.Source.
func (o origin) String() string {
	switch {
	case o.kind == fromFile && o.line > 0:
		return fmt.Sprintf("%s:%d", o.name, o.line)
	case o.kind == fromFile:
		return o.name
	case o.kind == fromEnvironment:
		return "environment " + o.name
	case o.kind == fromFlag:
		return "flag --" + o.name
	default:
		return "default"
	}
}
