package main

import (
	"strings"
	"testing"
)

// JSON output contains text from other nodes and registries, and is often printed to a terminal.
func TestWriteJSONEscapesControlCharacters(t *testing.T) {
	var out strings.Builder
	if err := writeJSON(&out, []string{"\x1b\x7f\u0085\u009b\u202e<größe>"}); err != nil {
		t.Fatal(err)
	}

	const want = "[\n  " + `"\u001b\u007f\u0085\u009b\u202e<größe>"` + "\n]\n"
	if got := out.String(); got != want {
		t.Errorf("writeJSON wrote %q; want %q", got, want)
	}
}
