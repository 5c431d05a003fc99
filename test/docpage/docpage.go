// Package docpage extracts code blocks from documentation so that tests run the same commands that readers copy. Start
// with Read, which returns a Page. A Page is not safe for concurrent use.
package docpage

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var codeBlock = regexp.MustCompile("(?ms)^```\\w*\n(.*?)^```")

// A Page holds a document's code blocks. Each block is removed when the test consumes it.
type Page struct {
	t      testing.TB
	blocks []string
}

// Read loads the fenced code blocks of a Markdown file, ignoring indented blocks.
func Read(t testing.TB, path string) *Page {
	t.Helper()
	return newPage(t, readFile(t, path))
}

// ReadSection is like Read, but loads only the blocks between the given level-2 heading and the next one. It fails the
// test if the file has no such heading.
func ReadSection(t testing.TB, path, heading string) *Page {
	t.Helper()
	_, rest, found := strings.Cut(readFile(t, path), "\n## "+heading+"\n")
	if !found {
		t.Fatalf("%s has no level-2 heading %q", path, heading)
	}

	section, _, _ := strings.Cut(rest, "\n## ")
	return newPage(t, section)
}

func readFile(t testing.TB, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func newPage(t testing.TB, text string) *Page {
	p := &Page{t: t}
	for _, found := range codeBlock.FindAllStringSubmatch(text, -1) {
		p.blocks = append(p.blocks, found[1])
	}
	return p
}

// Next consumes and returns the next unused block. It fails the test unless the block contains the given substring.
func (p *Page) Next(text string) string {
	p.t.Helper()
	if len(p.blocks) == 0 || !strings.Contains(p.blocks[0], text) {
		p.t.Fatalf("remaining code blocks = %q; want the first block to contain %q", p.blocks, text)
	}
	return p.Take(text)
}

// Take consumes and returns the first unused block that contains the given substring. It fails the test if there is
// none.
func (p *Page) Take(text string) string {
	p.t.Helper()
	i := slices.IndexFunc(p.blocks, func(block string) bool { return strings.Contains(block, text) })
	if i < 0 {
		p.t.Fatalf("remaining code blocks = %q; want a block that contains %q", p.blocks, text)
	}

	block := p.blocks[i]
	p.blocks = slices.Delete(p.blocks, i, i+1)
	return block
}

// Done fails the test if any blocks remain unused. This ensures that every example on the page is tested.
func (p *Page) Done() {
	p.t.Helper()
	if len(p.blocks) > 0 {
		p.t.Errorf("untested code blocks = %q; want none", p.blocks)
	}
}
