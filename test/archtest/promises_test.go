package archtest_test

import (
	"flag"
	"fmt"
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "write test/PROMISES.md")

// promises are P1, P2 and so on.
var promises = []string{
	"Once: a byte that a live node holds or fetches is not fetched from the upstream again",
	"Verified: nothing unverified is passed on, completed or kept",
	"Available: a pull works while this node reaches a holder or the upstream",
	"Bounded: memory, disk, files, connections and goroutines have bounds",
	"Durable: what was pushed survives",
	"Private: the cache refuses what the upstream would refuse, unless it was public",
	"Same answer: all hosts resolve a pinned or hosted tag alike",
	"Mixed versions: a release works together with the one before it",
	"Disposable: the cache and the index can be deleted, and a crash needs no repair",
	"Quiet: an idle node costs next to nothing, and rates can be capped",
	"Near: what a zone has does not cross into it again",
	"Contained: an agent cannot forge content or tags, open private content, change the catalog, or become a server",
	"Replaceable: hosts start in any order, and each can be replaced without a command",
	"Flat: what a pull, a join or a restart costs an agent does not grow with the number of hosts",
	"Outlasts: while an upstream fails, every whole image that needs no check there can be pulled by its name",
	"No harm: a pull that works without Pullonce works with it, gets the same digest, and is not much slower",
	"Polite: a fault of an upstream causes a bounded number of requests, which end when the clients have left",
	"Isolated: with three servers, one damaged file on one node spreads no wrong data, and loses no image, pin or user",
}

const promisesHeader = `# Promises and their tests

A test is listed here when its comment names the promise, such as "(P5)". To write this file again, run
` + "`go test ./test/archtest -run Promise -update`.\n"

func TestEveryPromiseListsItsTests(t *testing.T) {
	files, err := parseTree(os.DirFS("../.."))
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	text.WriteString(promisesHeader)
	for i, promise := range promises {
		name := fmt.Sprint("P", i+1)
		tests := testsThatName(files, name)
		if len(tests) == 0 {
			t.Errorf("no test names %s in its comment", name)
		}
		fmt.Fprintf(&text, "\n## %s %s\n\n%s", name, promise, strings.Join(tests, ""))
	}
	const path = "../PROMISES.md"
	if *update {
		if err := os.WriteFile(path, []byte(text.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if stored, _ := os.ReadFile(path); string(stored) != text.String() {
		t.Error("test/PROMISES.md is out of date: run go test ./test/archtest -run Promise -update")
	}
}

// testsThatName returns a line of a Markdown list for each test whose comment has the word.
func testsThatName(files []*file, word string) []string {
	named := regexp.MustCompile(`\b` + word + `\b`)
	var lines []string
	for _, f := range files {
		for _, decl := range f.ast.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if ok && strings.HasPrefix(fn.Name.Name, "Test") && named.MatchString(fn.Doc.Text()) {
				lines = append(lines, fmt.Sprintf("- %s: `%s`\n", f.dir, fn.Name.Name))
			}
		}
	}
	slices.Sort(lines)
	return lines
}
