package engineconfig

import (
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

type table = map[string]any

// lookup returns the value at a path of keys, or nil.
func lookup(t table, path ...string) any {
	var value any = t
	for _, key := range path {
		inner, _ := value.(table)
		value = inner[key]
	}
	return value
}

// assign sets the value at a path of keys, creating intermediate tables as needed.
func assign(t table, path []string, value any) {
	for _, key := range path[:len(path)-1] {
		inner, isTable := t[key].(table)
		if !isTable {
			inner = table{}
			t[key] = inner
		}
		t = inner
	}
	t[path[len(path)-1]] = value
}

var anyHeader = regexp.MustCompile(`(?m)^([ \t]*)\[.*\n`)

// withValue returns the text of a TOML file with one value set. It preserves comments and all other lines.
func withValue(text string, path toml.Key, value any) (string, error) {
	want := table{}
	if _, err := toml.Decode(text, &want); err != nil || reflect.DeepEqual(lookup(want, path...), value) {
		return text, err
	}

	assign(want, path, value)
	parent, key := path[:len(path)-1], path[len(path)-1]
	encoded, err := toml.Marshal(table{key: value})
	if err != nil {
		return "", err
	}
	line := strings.TrimSpace(string(encoded))

	// Find the right position by trial and error, because the same key may appear in several tables. Each candidate is
	// verified by parsing it.
	var candidates []string
	oldLine := regexp.MustCompile(regexp.QuoteMeta(key) + `\s*=\s*("[^"]*"|'[^']*'|\w+|\[[^]]*\])`)
	for _, at := range oldLine.FindAllStringIndex(text, -1) {
		candidates = append(candidates, text[:at[0]]+line+text[at[1]:])
	}
	for _, at := range slices.Backward(anyHeader.FindAllStringSubmatchIndex(text, -1)) {
		indent := text[at[2]:at[3]]
		candidates = append(candidates, text[:at[1]]+indent+"  "+line+"\n"+text[at[1]:])
	}

	if len(parent) == 0 {
		candidates = append(candidates, line+"\n"+text)
	}

	for _, candidate := range append(candidates, fmt.Sprintf("%s\n[%s]\n  %s\n", text, parent, line)) {
		var got table
		if _, err := toml.Decode(candidate, &got); err == nil && reflect.DeepEqual(got, want) {
			return candidate, nil
		}
	}

	return "", fmt.Errorf("cannot edit this file automatically: first set %s in the %s table", line, parent)
}

// withValues calls withValue for each entry in values, recursing into nested tables.
func withValues(text string, path toml.Key, values table) (_ string, err error) {
	var inner []string
	for _, key := range slices.Backward(slices.Sorted(maps.Keys(values))) { // reversed, because withValue prepends
		if _, isTable := values[key].(table); isTable {
			inner = append(inner, key)
		} else if text, err = withValue(text, append(slices.Clone(path), key), values[key]); err != nil {
			return "", err
		}
	}

	for _, key := range slices.Backward(inner) {
		if text, err = withValues(text, append(slices.Clone(path), key), values[key].(table)); err != nil {
			return "", err
		}
	}

	return text, nil
}

// withOriginalValue resets the key at path to its value in original, the file's text before setup. If original does not
// have the key, it removes the key from text, along with any table header that withValue added.
func withOriginalValue(text, original string, path toml.Key) (string, error) {
	var before table
	if _, err := toml.Decode(original, &before); err != nil {
		return "", err
	}
	if value := lookup(before, path...); value != nil {
		return withValue(text, path, value)
	}

	parent, key := path[:len(path)-1], path[len(path)-1]
	line := regexp.MustCompile(`(?m)^[ \t]*` + regexp.QuoteMeta(key) + `\s*=.*\n?`)
	all := sections(text)
	for i, s := range all {
		if slices.Equal(s.header, parent) {
			all[i].text = line.ReplaceAllString(s.text, "")
		}
	}

	return withoutSections(join(all), func(s section) bool {
		isEmpty := len(s.values) == 0
		return slices.Equal(s.header, parent) && isEmpty && lookup(before, parent...) == nil
	})
}

// A section is a TOML table header and the lines up to the next header. The lines before the first header also form a
// section.
type section struct {
	text   string
	header toml.Key
	values table
}

// sections splits a TOML file at its table headers. It ignores lines in multi-line values that only look like headers.
func sections(text string) (all []section) {
	start := 0
	for _, at := range anyHeader.FindAllStringIndex(text+"\n", -1) { // the last line may lack a newline
		if s, err := parseSection(text[start:at[0]]); err == nil {
			all = append(all, s)
			start = at[0]
		}
	}
	last, _ := parseSection(text[start:]) // an invalid remainder has no header, so it is preserved
	return append(all, last)
}

func parseSection(text string) (section, error) {
	s := section{text: text}
	all := table{}
	meta, err := toml.Decode(text, &all)
	if err != nil || !strings.HasPrefix(strings.TrimSpace(text), "[") {
		return s, err
	}

	s.header = meta.Keys()[0]
	s.values = tables(lookup(all, s.header...))[0]
	return s, nil
}

// tables converts a decoded TOML table or array of tables to a slice.
func tables(value any) (all []table) {
	switch value := value.(type) {
	case table:
		return []table{value}
	case []table:
		return value
	case []any: // inline tables
		for _, element := range value {
			all = append(all, tables(element)...)
		}
	}
	return all
}

// asList converts a decoded TOML array, a single value or nil to a slice.
func asList(value any) []any {
	if list, isList := value.([]any); isList || value == nil {
		return list
	}
	return []any{value}
}

func join(all []section) string {
	var b strings.Builder
	for _, s := range all {
		b.WriteString(s.text)
	}
	return b.String()
}

// trailingComments matches the comments and blank lines at the end of a section. These usually describe the next
// section.
var trailingComments = regexp.MustCompile(`(?m)(^[ \t]*(#.*)?\r?(\n|\z))*\z`)

// withoutSections removes from a TOML file the sections for which drop returns true.
func withoutSections(text string, drop func(section) bool) (string, error) {
	if _, err := toml.Decode(text, new(table)); err != nil {
		return "", err
	}

	all := sections(text)
	kept := ""
	for i, s := range all {
		if s.header == nil || !drop(s) {
			kept += s.text
			continue
		}

		comments := trailingComments.FindString(s.text)
		endsParagraph := strings.HasPrefix(comments, "\n") || i == len(all)-1
		if endsParagraph && strings.HasSuffix(kept, "\n\n") {
			kept = strings.TrimSuffix(kept, "\n")
		}
		kept += comments
	}

	_, err := toml.Decode(kept, new(table))
	return kept, err
}
