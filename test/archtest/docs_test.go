package archtest_test

import (
	"go/ast"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// testNamePattern matches the name of a test or fuzz function.
var testNamePattern = regexp.MustCompile(`\b(Test|Fuzz)[A-Z][A-Za-z0-9]+`)

// The documentation is written for users and operators, so it must not mention test functions. Contributors can find
// tests in test/PROMISES.md.
func TestDocsDoNotMentionTests(t *testing.T) {
	root := os.DirFS("../..")
	for _, document := range documents(t, root) {
		text, err := fs.ReadFile(root, document)
		if err != nil {
			t.Fatal(err)
		}
		if name := testNamePattern.Find(text); name != nil && document != "CONTRIBUTING.md" {
			t.Errorf("%s mentions %s; user documentation must not refer to tests", document, name)
		}
	}
}

func TestWorkaroundListRefersToExistingTests(t *testing.T) {
	root := os.DirFS("../..")
	files, err := parseTree(root)
	if err != nil {
		t.Fatal(err)
	}

	declared := make(map[string]bool)
	for _, f := range files {
		for _, decl := range f.ast.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok {
				declared[fn.Name.Name] = true
			}
		}
	}

	const page = "test/WORKAROUNDS.md"
	for _, name := range testNamePattern.FindAllString(prose(t, root, page), -1) {
		if !declared[name] {
			t.Errorf("%s lists %s; want the name of an existing test", page, name)
		}
	}
}

// goFilePattern matches the path of a Go file in a Markdown code span.
var goFilePattern = regexp.MustCompile("`([a-z0-9]+/[a-z0-9_/]+\\.go)`")

func TestDocsReferToExistingFiles(t *testing.T) {
	root := os.DirFS("../..")
	for _, document := range documents(t, root) {
		text, err := fs.ReadFile(root, document)
		if err != nil {
			t.Fatal(err)
		}
		for _, found := range goFilePattern.FindAllStringSubmatch(string(text), -1) {
			if _, err := fs.Stat(root, found[1]); err != nil {
				t.Errorf("%s refers to missing file %s: %v", document, found[1], err)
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
		t.Fatalf("documents = %q; want them to include docs/security.md and README.md", all)
	}
	return all
}

// Clients must stop trusting a compromised server before they get new passwords, or they send those passwords to it.
func TestRecoveryStepsChangePasswordsLast(t *testing.T) {
	page, err := os.ReadFile("../../docs/security.md")
	if err != nil {
		t.Fatal(err)
	}

	_, rest, _ := strings.Cut(string(page), "### Replace the server token")
	for _, step := range []string{"P2PCTL_ADDRESS", "p2pctl init", "p2pctl ca`", "Change all user passwords"} {
		var isFound bool
		if _, rest, isFound = strings.Cut(rest, step); !isFound {
			t.Fatalf("the steps for replacing the server token lack %q after the earlier steps", step)
		}
	}
}
