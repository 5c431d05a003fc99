package config

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Error lists all problems of a configuration.
type Error struct {
	Problems []Problem
}

// Problem is one problem of a configuration.
type Problem struct {
	Source string `json:"source"` // "p2pd.yaml:7", "environment P2PD_ZONE", "flag --zone" or "default"
	Key    string `json:"key"`    // path of the key; "" if Source names the key, or if the whole source is wrong
	Text   string `json:"text"`
	// IsWarning says that the node starts anyway.
	IsWarning bool `json:"warning,omitempty"`

	order int // position of the source when problems are sorted
	line  int // in the file; 0 for other sources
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

// problems collects the problems of a configuration while it is read.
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
	line int    // in the file; 0 means the whole file
}

// String returns the text of Problem.Source.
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
