package config_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
)

// TestTheDocumentedKeysAreUpToDate compares the example and the tables of keys in docs/configuration.md with testdata/farm.yaml and
// config.Keys. The other text of the document is written by hand.
func TestTheDocumentedKeysAreUpToDate(t *testing.T) {
	const path = "../../docs/configuration.md"
	present, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile("testdata/farm.yaml")
	if err != nil {
		t.Fatal(err)
	}
	text := replaceBetween(t, string(present), "<!-- example -->\n", "<!-- end of example -->", "\n```yaml\n"+string(example)+"```\n\n")
	compare(t, path, replaceBetween(t, text, "<!-- keys -->\n", "<!-- end of keys -->", tables()))
}

// replaceBetween returns text with another content between two markers.
func replaceBetween(t *testing.T, text, start, end, content string) string {
	t.Helper()
	before, rest, hasStart := strings.Cut(text, start)
	_, after, hasEnd := strings.Cut(rest, end)
	if !hasStart || !hasEnd {
		t.Fatalf("the document lacks the marker %q or %q", start, end)
	}
	return before + start + content + end + after
}

// tables returns a heading and a table for each section of keys.
func tables() string {
	out := new(strings.Builder)
	last := ""
	for _, k := range config.Keys() {
		if title := sectionTitle(k.Path); title != last {
			last = title
			fmt.Fprintf(out, "\n## %s\n\n| key | meaning | unit | default | flag | environment |\n| --- | --- | --- | --- | --- | --- |\n", title)
		}
		flag := ""
		if k.Flag != "" {
			flag = "`--" + k.Flag + "`"
		}
		escape := strings.NewReplacer("|", `\|`, "<", "&lt;", ">", "&gt;").Replace
		fmt.Fprintf(out, "| `%s` | %s | %s | %s | %s | `%s` |\n", k.Path, escape(k.Help), escape(k.Unit), escape(k.Default), flag, k.Env)
	}
	return out.String() + "\n"
}

func sectionTitle(path string) string {
	switch path {
	case "data_dir", "farm", "zone":
		return "Node"
	case "join":
		return "Gossip"
	}
	section, _, isSection := strings.Cut(path, ".")
	if !isSection {
		return "Pulls"
	}
	return strings.ToUpper(section[:1]) + section[1:]
}
