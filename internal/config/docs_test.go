package config_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/test/golden"
)

// The example and the key tables in docs/configuration.md are generated from testdata/farm.yaml and config.Keys. The
// rest of the document is maintained manually.
func TestDocumentedKeysAreUpToDate(t *testing.T) {
	const path = "../../docs/configuration.md"
	current, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile("testdata/farm.yaml")
	if err != nil {
		t.Fatal(err)
	}

	text := replaceBetween(t, string(current), "<!-- example -->\n", "<!-- end of example -->",
		"\n```yaml\n"+string(example)+"```\n\n")
	golden.CheckGenerated(t, path, replaceBetween(t, text, "<!-- keys -->\n", "<!-- end of keys -->", keyTables()))
}

// replaceBetween replaces the text between the start and end markers with content.
func replaceBetween(t *testing.T, text, start, end, content string) string {
	t.Helper()
	before, rest, hasStart := strings.Cut(text, start)
	_, after, hasEnd := strings.Cut(rest, end)
	if !hasStart || !hasEnd {
		t.Fatalf("document is missing marker %q or %q", start, end)
	}
	return before + start + content + end + after
}

// keyTables returns a Markdown heading and table for each configuration section.
func keyTables() string {
	var titles []string
	rows := map[string]string{}
	for _, k := range config.Keys() {
		title := sectionTitle(k.Path)
		if rows[title] == "" {
			titles = append(titles, title)
		}

		flag := ""
		if k.Flag != "" {
			flag = "`--" + k.Flag + "`"
		}
		escape := strings.NewReplacer("|", `\|`, "<", "&lt;", ">", "&gt;").Replace
		rows[title] += fmt.Sprintf("| `%s` | %s | %s | %s | %s | `%s` |\n",
			k.Path, escape(k.Help), escape(k.Unit), escape(k.Default), flag, k.Env)
	}

	out := new(strings.Builder)
	for _, title := range titles {
		fmt.Fprintf(out, "\n## %s\n\n| Key | Description | Format | Default | Flag | Environment variable |\n"+
			"| --- | --- | --- | --- | --- | --- |\n%s", title, rows[title])
	}
	return out.String() + "\n"
}

func sectionTitle(path string) string {
	switch path {
	case "data_dir", "name", "zone", "cluster_dns", "cluster_domain":
		return "Node"
	case "join":
		return "Gossip"
	}

	section, _, isSection := strings.Cut(path, ".")
	if !isSection {
		return "Pulls"
	}
	return strings.ToUpper(section[:1]) + strings.ReplaceAll(section[1:], "_", " ")
}
