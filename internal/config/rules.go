package config

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// ruleSyntax describes a key whose value is a list of rules. Each rule is a YAML mapping that is parsed into an R. In
// an environment variable, the list is written as JSON.
type ruleSyntax[R any] struct {
	defaults R
	keys     []ruleKey[R]
	check    func(rule R) (key string, err error) // validates a complete rule; key is the invalid key, if any
	// These examples appear in error messages. listExample and ruleExample are written in YAML.
	listExample, ruleExample, jsonExample string
}

type ruleKey[R any] struct {
	name   string
	isList bool
	set    func(rule *R, texts []string) error // texts has exactly one element unless isList is set
}

type ruleError struct {
	line int
	key  string // such as "[0].match"; "" means the list itself
	text string
}

// rules returns a field that parses a list of rules from YAML or JSON into *target. If any rule is invalid, *target is
// unchanged.
func rules[R any](target *[]R, unit string, s ruleSyntax[R]) field {
	text := "" // normalized text of the current rules
	assign := func(n *yaml.Node) []ruleError {
		all, errs := s.parse(n)
		if len(errs) == 0 {
			var plain any
			_ = n.Decode(&plain) // cannot fail: parse has validated n
			*target = all
			text = fmt.Sprint(plain)
		}
		return errs
	}

	return field{
		unit:     unit,
		rules:    assign,
		ruleKeys: s.names(),
		text:     func() string { return text },
		set: func(texts []string) error {
			var doc yaml.Node // YAML is a superset of JSON
			if err := yaml.Unmarshal([]byte(strings.Join(texts, ",")), &doc); err != nil || len(doc.Content) != 1 {
				return errors.New("invalid JSON: expected a list of rules such as " + s.jsonExample)
			}

			var errs []error
			for _, e := range assign(doc.Content[0]) {
				errs = append(errs, errors.New(strings.TrimPrefix(e.key+": "+e.text, ": ")))
			}
			return errors.Join(errs...)
		},
	}
}

// parse parses a YAML list of rules and returns all errors that it finds.
func (s ruleSyntax[R]) parse(n *yaml.Node) (all []R, errs []ruleError) {
	switch {
	case isNull(n):
		return nil, []ruleError{{n.Line, "", "has no value"}}
	case n.Kind != yaml.SequenceNode:
		return nil, []ruleError{{n.Line, "", "expected a list of rules, such as - " + s.listExample}}
	}

	for i, item := range n.Content {
		rule, ruleErrs := s.parseRule(item)
		for _, e := range ruleErrs {
			e.key = fmt.Sprintf("[%d]%s", i, e.key)
			errs = append(errs, e)
		}
		all = append(all, rule)
	}

	return all, errs
}

// parseRule parses a single rule and returns all errors that it finds. It calls s.check only if every key is valid.
func (s ruleSyntax[R]) parseRule(n *yaml.Node) (rule R, errs []ruleError) {
	if n.Kind != yaml.MappingNode {
		return rule, []ruleError{{n.Line, "", "expected key-value pairs, such as " + s.ruleExample}}
	}

	rule = s.defaults
	var seen []string
	for i := 0; i+1 < len(n.Content); i += 2 {
		name, value := n.Content[i], n.Content[i+1]
		err := errors.New("is already set")
		if !slices.Contains(seen, name.Value) {
			err = s.setKey(&rule, name.Value, value)
		}
		if err != nil {
			errs = append(errs, ruleError{name.Line, "." + name.Value, err.Error()})
		}
		seen = append(seen, name.Value)
	}
	if len(errs) > 0 {
		return rule, errs
	}

	if s.check != nil {
		if key, err := s.check(rule); err != nil {
			return rule, []ruleError{{n.Line, key, err.Error()}}
		}
	}

	return rule, nil
}

func (s ruleSyntax[R]) setKey(rule *R, name string, value *yaml.Node) error {
	for _, k := range s.keys {
		if k.name != name {
			continue
		}

		texts, err := scalars(value)
		if err == nil && !k.isList && value.Kind != yaml.ScalarNode {
			err = errors.New("expected a single value, not a list")
		}
		if err != nil {
			return err
		}
		return k.set(rule, texts)
	}

	return fmt.Errorf("unknown key: expected %s", alternatives(s.names()))
}

func (s ruleSyntax[R]) names() []string {
	var names []string
	for _, k := range s.keys {
		names = append(names, k.name)
	}
	return names
}
