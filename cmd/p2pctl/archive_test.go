package main

import (
	"os"
	"strings"
	"testing"
)

// Operators copy this command into their backup jobs, and imported images may exist nowhere else.
func TestChecklistBacksUpImportedImages(t *testing.T) {
	page, err := os.ReadFile("../../docs/checklist.md")
	if err != nil {
		t.Fatal(err)
	}

	if want := "p2pctl image export --hosted --imported"; !strings.Contains(string(page), want) {
		t.Errorf("docs/checklist.md does not contain the command %q", want)
	}
}
