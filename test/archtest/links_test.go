package archtest_test

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

var (
	codeBlock = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	codeSpan  = regexp.MustCompile("`[^`\n]*`")
	link      = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	heading   = regexp.MustCompile(`(?m)^#+ (.*)`)
	// notInAnchor matches the characters of a heading that GitHub leaves out of its anchor.
	notInAnchor = regexp.MustCompile(`[^\pL\pN_ -]`)
)

// prose returns a document without its code blocks.
func prose(t *testing.T, root fs.FS, document string) string {
	t.Helper()
	text, err := fs.ReadFile(root, document)
	if err != nil {
		t.Fatal(err)
	}
	return codeBlock.ReplaceAllString(string(text), "")
}

func anchors(text string) []string {
	var all []string
	for _, found := range heading.FindAllStringSubmatch(text, -1) {
		words := notInAnchor.ReplaceAllString(strings.ToLower(found[1]), "")
		all = append(all, strings.ReplaceAll(words, " ", "-"))
	}
	return all
}

// linkProblems reports broken links in the documents, and pages in docs/ that no document links to. It does not check
// external links.
func linkProblems(t *testing.T, root fs.FS, documents []string) []string {
	t.Helper()
	var problems []string
	linked := map[string]bool{}
	for _, document := range documents {
		text := codeSpan.ReplaceAllString(prose(t, root, document), "")
		for _, found := range link.FindAllStringSubmatch(text, -1) {
			if strings.Contains(found[1], "://") {
				continue
			}

			file, anchor, _ := strings.Cut(found[1], "#")
			target := document
			if file != "" {
				target = path.Join(path.Dir(document), file)
				linked[target] = true
			}

			if _, err := fs.Stat(root, target); err != nil {
				problems = append(problems, fmt.Sprintf("%s: link to missing file %s", document, found[1]))
			} else if anchor != "" && !slices.Contains(anchors(prose(t, root, target)), anchor) {
				problems = append(problems, fmt.Sprintf("%s: link to missing heading %s", document, found[1]))
			}
		}
	}

	for _, document := range documents {
		if strings.HasPrefix(document, "docs/") && !linked[document] {
			problems = append(problems, document+": page is not linked from any document")
		}
	}
	return problems
}

func TestDocsHaveNoBrokenLinksOrOrphanPages(t *testing.T) {
	root := os.DirFS("../..")
	pages := append(documents(t, root), "test/PROMISES.md", "test/WORKAROUNDS.md")
	for _, problem := range linkProblems(t, root, pages) {
		t.Error(problem)
	}
}

func TestBrokenLinksAreDetected(t *testing.T) {
	root := fstest.MapFS{
		"README.md": {
			Data: []byte("[a](docs/a.md#what-p2pd-does-and-why) [b](docs/b.md) [c](docs/a.md#comment) `[d](code)`"),
		},
		"docs/a.md": {
			Data: []byte("## What `p2pd` does, and why\n```\n# comment\n```\n[up](../README.md) [self](#gone)"),
		},
		"docs/c.md": {},
	}

	got := linkProblems(t, root, []string{"README.md", "docs/a.md", "docs/c.md"})
	want := []string{
		"README.md: link to missing file docs/b.md",
		"README.md: link to missing heading docs/a.md#comment",
		"docs/a.md: link to missing heading #gone",
		"docs/c.md: page is not linked from any document",
	}
	if !slices.Equal(got, want) {
		t.Errorf("reported link problems = %q; want %q", got, want)
	}
}
