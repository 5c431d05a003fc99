package engine

import (
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// A table is a decoded TOML table.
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

// assign sets the value at a path of keys, and creates the tables on the way.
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

// withValue returns the text of a TOML file with one value set. It edits the text, so that comments and all other lines stay.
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

	// Other tables have keys of the same name. The parser decides which place is the right one.
	var candidates []string
	oldLine := regexp.MustCompile(regexp.QuoteMeta(key) + `\s*=\s*("[^"]*"|'[^']*'|\w+)`)
	for _, at := range oldLine.FindAllStringIndex(text, -1) {
		candidates = append(candidates, text[:at[0]]+line+text[at[1]:])
	}
	for _, at := range slices.Backward(anyHeader.FindAllStringSubmatchIndex(text, -1)) {
		indent := text[at[2]:at[3]]
		candidates = append(candidates, text[:at[1]]+indent+"  "+line+"\n"+text[at[1]:])
	}
	for _, candidate := range append(candidates, fmt.Sprintf("%s\n[%s]\n  %s\n", text, parent, line)) {
		var got table
		if _, err := toml.Decode(candidate, &got); err == nil && reflect.DeepEqual(got, want) {
			return candidate, nil
		}
	}
	return "", fmt.Errorf("set %s in %s by hand first", line, parent)
}

// withValues is withValue for all values of a table at path, and of the tables in it.
func withValues(text string, path toml.Key, values table) (_ string, err error) {
	var inner []string
	for _, key := range slices.Backward(slices.Sorted(maps.Keys(values))) { // a new line becomes the first of its table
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
