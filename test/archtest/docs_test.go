package archtest_test

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"testing"
)

// namedTest matches the name of a test.
var namedTest = regexp.MustCompile(`\b(Test|Fuzz)[A-Z][A-Za-z0-9]+`)

// Documents are for users and operators. Contributors find tests in test/PROMISES.md.
func TestNoDocumentNamesATest(t *testing.T) {
	root := os.DirFS("../..")
	for _, document := range documents(t, root) {
		text, err := fs.ReadFile(root, document)
		if err != nil {
			t.Fatal(err)
		}
		if name := namedTest.Find(text); name != nil && document != "CONTRIBUTING.md" {
			t.Errorf("%s names %s", document, name)
		}
	}
}

// namedFile matches a Go file that a document names by its path.
var namedFile = regexp.MustCompile("`([a-z0-9]+/[a-z0-9_/]+\\.go)`")

func TestEveryFileThatADocumentNamesExists(t *testing.T) {
	root := os.DirFS("../..")
	for _, document := range documents(t, root) {
		text, err := fs.ReadFile(root, document)
		if err != nil {
			t.Fatal(err)
		}
		for _, found := range namedFile.FindAllStringSubmatch(string(text), -1) {
			if _, err := fs.Stat(root, found[1]); err != nil {
				t.Errorf("%s names %s: %v", document, found[1], err)
			}
		}
	}
}

// documents returns the paths of all Markdown documents.
func documents(t *testing.T, root fs.FS) []string {
	t.Helper()
	var all []string
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/adr/*.md"} {
		found, err := fs.Glob(root, pattern)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, found...)
	}
	if !slices.Contains(all, "docs/security.md") || !slices.Contains(all, "README.md") {
		t.Fatalf("documents are %q; want docs/security.md and README.md among them", all)
	}
	return all
}
