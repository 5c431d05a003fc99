package engineconfig

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"
)

// ansibleHeader starts each p2pd.yaml that the Ansible role writes.
const ansibleHeader = "# Ansible writes this file."

// Adding returns the Mirror that the node will have after it restarts with the given additional upstreams. Those that
// it does not list yet are recorded in Pending.
func (m Mirror) Adding(upstreams []string) Mirror {
	for _, name := range upstreams {
		if !m.requires(name) {
			m.Upstreams = append(slices.Clone(m.Upstreams), name)
			m.Pending = append(slices.Clone(m.Pending), name)
		}
	}
	return m
}

// PlanUpstreams returns the change that lists the named upstreams in the node's configuration file. The change only
// inserts text, and is empty if the file already lists them all. If the file is missing, is managed by Ansible or has
// a layout that cannot be edited safely, the error tells the operator what to add.
func PlanUpstreams(path string, names []string) (Change, error) {
	var entries []string
	for _, name := range names {
		entries = append(entries, upstreamEntry(name))
	}
	setting := "upstreams: {" + strings.Join(entries, ", ") + "}"

	c, err := edit(path, func(text string) (string, error) {
		if err := yaml.Unmarshal([]byte(text), new(map[string]any)); err != nil {
			return "", err
		}

		edited := text
		for _, name := range slices.Backward(names) { // each entry is inserted first
			var ok bool
			if edited, ok = withUpstream(edited, name); !ok {
				return "", errors.New("cannot edit this file automatically: add " + setting + ", and restart p2pd")
			}
		}

		if edited != text && strings.HasPrefix(text, ansibleHeader) {
			return "", errors.New("this file is managed by Ansible, which would revert the change: add " + setting +
				" to pullonce_config, and run the playbook")
		}
		return edited, nil
	})

	if err == nil && !c.Before.Exists {
		return c, fmt.Errorf("%s does not exist: add %s to the node's configuration, and restart p2pd", path, setting)
	}
	return c, err
}

func upstreamEntry(name string) string { return strconv.Quote(name) + ": {}" }

// withUpstream adds an entry for name to the "upstreams" mapping in text, unless there is one. It reports false if the
// result would not have exactly the original settings and the new entry.
func withUpstream(text, name string) (edited string, ok bool) {
	var want map[string]any
	_ = yaml.Unmarshal([]byte(text), &want) // PlanUpstreams has checked the syntax
	upstreams, _ := want["upstreams"].(map[string]any)
	if _, isListed := upstreams[name]; isListed {
		return text, true
	}

	if want == nil {
		want = map[string]any{}
	}
	if upstreams == nil {
		upstreams = map[string]any{}
	}
	upstreams[name] = map[string]any{}
	want["upstreams"] = upstreams

	edited = insertUpstream(text, upstreamEntry(name))
	var got map[string]any
	err := yaml.Unmarshal([]byte(edited), &got)
	return edited, err == nil && reflect.DeepEqual(got, want)
}

// insertUpstream inserts entry at the start of the "upstreams" mapping, in the style of the surrounding text. It
// creates the mapping if necessary. The caller must verify the result, which is wrong for unusual layouts.
func insertUpstream(text, entry string) string {
	var document yaml.Node
	_ = yaml.Unmarshal([]byte(text), &document)
	root := &yaml.Node{}
	if len(document.Content) > 0 {
		root = document.Content[0]
	}

	var key, value *yaml.Node
	for pair := range slices.Chunk(root.Content, 2) {
		if len(pair) == 2 && pair[0].Value == "upstreams" {
			key, value = pair[0], pair[1]
		}
	}

	switch {
	case key == nil && root.Style == yaml.FlowStyle:
		return insertInFlow(text, root, `"upstreams": {`+entry+"}")
	case key == nil:
		indent := indentOfKeys(root, 0)
		return insertLines(text, strings.Count(text, "\n")+1, indent+"upstreams:", indent+"  "+entry)
	case value.Style == yaml.FlowStyle:
		return insertInFlow(text, value, entry)
	}
	return insertLines(text, key.Line, indentOfKeys(value, key.Column+1)+entry)
}

// indentOfKeys returns the indentation of a block mapping's keys, or the given number of spaces if it has none.
func indentOfKeys(mapping *yaml.Node, spaces int) string {
	if len(mapping.Content) > 0 {
		spaces = mapping.Content[0].Column - 1
	}
	return strings.Repeat(" ", spaces)
}

// insertInFlow inserts entry after the opening brace of a flow mapping.
func insertInFlow(text string, mapping *yaml.Node, entry string) string {
	if len(mapping.Content) > 0 {
		entry += ", "
	}

	lines := strings.SplitAfter(text, "\n")
	if mapping.Line > len(lines) { // YAML also recognizes other line breaks
		return text
	}

	line := []rune(lines[mapping.Line-1]) // columns count characters
	at := min(mapping.Column, len(line))
	lines[mapping.Line-1] = string(line[:at]) + entry + string(line[at:])
	return strings.Join(lines, "")
}

// insertLines inserts lines after the line with the given number, using the line endings of text.
func insertLines(text string, after int, inserted ...string) string {
	newline := "\n"
	if strings.Contains(text, "\r\n") {
		newline = "\r\n"
	}

	lines := strings.SplitAfter(text, "\n")
	after = min(after, len(lines))
	head, tail := strings.Join(lines[:after], ""), strings.Join(lines[after:], "")
	if head != "" && !strings.HasSuffix(head, "\n") {
		head += newline
	}
	return head + strings.Join(inserted, newline) + newline + tail
}
