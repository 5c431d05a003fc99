package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/support/textfile"
)

const maxFileBytes = 1 << 20

// readFile applies the configuration file, using the first of path, fromEnvironment and defaultFile that is not empty.
// A missing file is a problem only if it was specified explicitly.
func (l *loader) readFile(path, fromEnvironment string) {
	if path == "" {
		path = fromEnvironment
	}
	isDefault := path == ""
	if isDefault {
		path = defaultFile
	}

	raw, err := readLimited(path)
	switch {
	case errors.Is(err, os.ErrNotExist) && isDefault:
	case err != nil:
		l.problems.add(origin{kind: fromFile, name: path}, "", "cannot be read: "+err.Error()+fileAdvice)
	default:
		l.parseFile(path, raw)
	}
}

const fileAdvice = "; fix or restore the file"

func readLimited(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()

	raw, err := io.ReadAll(io.LimitReader(textfile.NewReader(f), maxFileBytes+1))
	if err == nil && len(raw) > maxFileBytes {
		err = fmt.Errorf("file is larger than %s", formatBytes(maxFileBytes))
	}
	return raw, err
}

// parseFile applies the contents of a configuration file. It records problems for invalid YAML, multiple documents, and
// invalid keys or values. An empty file is valid.
func (l *loader) parseFile(name string, raw []byte) {
	at := origin{kind: fromFile, name: name}
	dec, err := yaml.NewLoader(bytes.NewReader(raw))
	if err != nil {
		l.problems.add(at, "", err.Error())
		return
	}

	var doc, second yaml.Node
	err = dec.Load(&doc)
	if errors.Is(err, io.EOF) {
		return
	}
	if err == nil {
		if more := dec.Load(&second); more == nil {
			err = errors.New("the file contains multiple documents, but only one is allowed")
		} else if !errors.Is(more, io.EOF) {
			err = more
		}
	}
	if err != nil {
		l.yamlError(at, err, raw)
		return
	}

	root := &doc
	if root.Kind == yaml.DocumentNode && len(root.Content) == 1 {
		root = root.Content[0]
	}
	l.section(at, root, "")
}

// yamlError records a YAML parser error in the file raw, with its line number.
func (l *loader) yamlError(at origin, err error, raw []byte) {
	text := err.Error()
	if bad, ok := errors.AsType[*yaml.LoadError](err); ok {
		at.line = bad.Mark.Line
		text = bad.Message
	}

	advice := fileAdvice
	if bytes.ContainsAny(raw, "\t\u00a0") { // the parser's message does not mention these invisible characters
		advice += ", and replace tabs and non-breaking spaces with ordinary spaces"
	}
	l.problems.add(at, "", "invalid YAML: "+strings.ReplaceAll(text, "\n", " ")+advice)
}

// section applies the keys in a YAML mapping. prefix is the section's path with a trailing dot, or "" at the top level.
// Duplicate keys and YAML aliases are recorded as problems.
func (l *loader) section(at origin, n *yaml.Node, prefix string) {
	at.line = n.Line
	name := strings.TrimSuffix(prefix, ".")
	switch {
	case isNull(n):
		return
	case n.Kind != yaml.MappingNode && prefix == "":
		l.problems.add(at, "", "expected key-value pairs")
		return
	case n.Kind != yaml.MappingNode:
		l.problems.add(at, name, "expected nested keys, such as "+l.example(prefix))
		return
	}

	lines := make(map[string]int) // line number of each key seen so far
	for i := 0; i+1 < len(n.Content); i += 2 {
		key, value := n.Content[i], n.Content[i+1]
		at.line = key.Line
		path := prefix + key.Value
		switch before, isDuplicate := lines[key.Value]; {
		case key.Kind != yaml.ScalarNode:
			l.problems.add(at, name, "keys must be plain strings")
		case isDuplicate:
			l.problems.add(at, path, fmt.Sprintf("is already set on line %d", before))
		case value.Kind == yaml.AliasNode:
			l.problems.add(at, path, "YAML aliases are not supported: specify the value directly")
		default:
			l.entry(at, prefix, key.Value, value)
		}

		if key.Kind == yaml.ScalarNode && lines[key.Value] == 0 {
			lines[key.Value] = key.Line
		}
	}
}

// entry applies one entry of a YAML mapping, which can be an upstream, a nested section or a single key. It records a
// problem if the entry is unknown or invalid.
func (l *loader) entry(at origin, prefix, name string, value *yaml.Node) {
	path := prefix + name
	if prefix == "upstreams." {
		if l.addUpstream(at, name) {
			l.section(at, value, path+".")
		}
		return
	}

	k := l.find(func(k Key) bool { return k.Path == path })
	hasKeysBelow := !strings.HasPrefix(prefix, "upstreams.") && l.example(path+".") != ""
	isSection := path == "upstreams" || hasKeysBelow
	switch {
	case k != nil:
		l.setNode(at, k, value)
	case isSection:
		l.section(at, value, path+".")
	default:
		l.problems.add(at, path, "unknown key"+suggestion(path))
	}
}

// setNode assigns a YAML value to k and records its origin. If the value is missing or invalid, it records a problem
// and leaves the setting unchanged.
func (l *loader) setNode(at origin, k *Key, value *yaml.Node) {
	if k.field.rules != nil {
		if before, isSet := l.origins[k.Path]; isSet { // once with dots and once nested
			l.problems.add(at, k.Path, fmt.Sprintf("is already set on line %d", before.line))
		}
		l.origins[k.Path] = at
		for _, e := range k.field.rules(value) {
			at.line = e.line
			l.problems.add(at, k.Path+e.key, e.text)
			l.invalid[k.Path] = true
		}
		return
	}

	texts, err := scalars(value)
	if err == nil && value.Kind == yaml.SequenceNode && !k.field.isList {
		err = errors.New("expected a single value, not a list")
	}
	if err != nil {
		l.problems.add(at, k.Path, err.Error())
		return
	}

	if k.field.isList {
		texts = splitItems(texts)
	}
	l.set(at, k, texts)
}

// splitItems splits list items at commas, as in a flag. It keeps an empty item, so that the key's parser can reject it.
func splitItems(items []string) (split []string) {
	for _, item := range items {
		if parts := splitList(item); len(parts) > 0 {
			split = append(split, parts...)
		} else {
			split = append(split, item)
		}
	}
	return split
}

// scalars returns the values of a YAML scalar or list of scalars. Any other node is an error.
func scalars(n *yaml.Node) ([]string, error) {
	switch {
	case isNull(n):
		return nil, errors.New("has no value")
	case n.Kind == yaml.ScalarNode:
		return []string{n.Value}, nil
	case n.Kind != yaml.SequenceNode:
		return nil, errors.New("expected a value, not nested keys")
	}

	var texts []string
	for _, item := range n.Content {
		if item.Kind != yaml.ScalarNode || isNull(item) {
			return nil, errors.New("expected a list of values")
		}
		texts = append(texts, item.Value)
	}

	return texts, nil
}

func isNull(n *yaml.Node) bool {
	if n.Kind == 0 {
		return true
	}
	return n.Kind == yaml.ScalarNode && n.ShortTag() == "!!null"
}

// example returns a sample key from the section with the given prefix, for use in error messages. It returns "" if
// there is no such section. prefix must end in a dot.
func (l *loader) example(prefix string) string {
	if prefix == "upstreams." {
		return "<name>.url"
	}
	if k := l.find(func(k Key) bool { return strings.HasPrefix(k.Path, prefix) }); k != nil {
		return strings.TrimPrefix(k.Path, prefix)
	}
	return ""
}

// suggestion returns a "did you mean" hint for an unknown key path, or "" if no key has a similar name. Keys in the
// same section are preferred.
func suggestion(path string) string {
	plain := func(path string) string {
		name := strings.ToLower(path[strings.LastIndex(path, ".")+1:])
		return strings.TrimSuffix(strings.NewReplacer("-", "", "_", "").Replace(name), "s")
	}

	parent := path[:strings.LastIndex(path, ".")+1]
	var siblings, all []string
	for _, k := range Keys() {
		if rest, ok := strings.CutPrefix(k.Path, parent); ok {
			name, _, _ := strings.Cut(rest, ".")
			siblings = append(siblings, parent+name)
		}
		all = append(all, k.Path)
	}

	for _, candidate := range append(siblings, all...) {
		if candidate != path && plain(candidate) == plain(path) {
			return "; did you mean " + candidate + "?"
		}
	}

	return ""
}
