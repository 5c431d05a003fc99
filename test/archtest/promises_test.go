package archtest_test

import (
	"fmt"
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/golden"
)

// promises summarizes the project's guarantees. Test comments refer to them by position, starting at P1.
var promises = []string{
	"Once: data that a live node already stores or is downloading is not downloaded from the upstream again",
	"Verified: data is verified before a piece is forwarded, a response is completed or a blob is committed",
	"Available: a pull succeeds as long as the node can reach either the upstream or a node that has the content",
	"Bounded: memory, disk space, open files, connections and goroutines stay within their limits under any load",
	"Durable: pushed blobs and manifests survive a farm-wide power failure and the loss of all but one replica, " +
		"and their tags survive as long as a quorum does",
	"Private: the cache denies access whenever the upstream would, unless the content was fetched without " +
		"credentials or the operator allows sharing it. A permission for a repository covers all of its layers, " +
		"and during an outage also all of its tags",
	"Same answer: all hosts resolve a pinned tag to the same digest, and do so for a hosted tag while a quorum " +
		"is reachable",
	"Mixed versions: nodes that run consecutive releases work together in one farm",
	"Disposable: cached content and the index can be deleted safely, and a crash never requires manual repair",
	"Quiet: an idle node uses almost no resources, and transfer rates can be limited",
	"Near: data that is already in a zone is not transferred into that zone again",
	"Contained: a compromised agent cannot forge content or tags, expose private content to other hosts' clients, " +
		"change pins, users or (once users exist) hosted content without credentials, or become a server",
	"Replaceable: hosts can start in any order and, with three servers, can be replaced one at a time without " +
		"operator commands",
	"Flat: the cost to an agent of a pull, join or restart does not grow with the number of hosts",
	"Outlasts: during an upstream outage, every fully cached image that needs no upstream authorization can be " +
		"pulled by digest, or by a tag that is not known to have moved",
	"No harm: a pull that succeeds without Pullonce also succeeds with it, returns the same digest, and is not " +
		"much slower, apart from the [known limitations](../CHANGELOG.md#known-limitations), " +
		"[exceptions during faults](../docs/failures.md#when-a-direct-pull-does-better) and " +
		"[protocol corner cases](../docs/compatibility.md#protocol-corner-cases)",
	"Polite: an upstream failure causes a bounded number of requests per pulling host, and they stop once the " +
		"clients disconnect",
	"Isolated: in a farm with three servers, one damaged or missing file on one node does not spread corrupt data " +
		"or cause the loss of an image, pin or user",
}

const promisesHeader = `# Promises and their tests

A test is listed here if its doc comment mentions the promise, for example "(P5)". To regenerate this file, run
` + "`make generate`." + `

The [model test's oracle](https://github.com/pullonce/pullonce/blob/main/test/randomday/oracle_test.go) states P6, P7,
P15 and P16 as rules for each pull, for any combination of operators' commands, outages and changes at the registry.
`

func TestPromiseListIsCompleteAndUpToDate(t *testing.T) {
	files, err := parseTree(os.DirFS("../.."))
	if err != nil {
		t.Fatal(err)
	}

	var text strings.Builder
	text.WriteString(promisesHeader)
	for i, promise := range promises {
		name := fmt.Sprint("P", i+1)
		tests := testsMentioning(files, name)
		if len(tests) == 0 {
			t.Errorf("promise %s has no tests; want at least one test whose doc comment mentions it", name)
		}
		fmt.Fprintf(&text, "\n## %s %s\n\n%s", name, promise, strings.Join(tests, ""))
	}

	golden.CheckGenerated(t, "../PROMISES.md", text.String())
}

// testsMentioning returns a Markdown list item for each test whose doc comment contains word.
func testsMentioning(files []*file, word string) []string {
	pattern := regexp.MustCompile(`\b` + word + `\b`)
	var lines []string
	for _, f := range files {
		for _, decl := range f.ast.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if ok && strings.HasPrefix(fn.Name.Name, "Test") && pattern.MatchString(fn.Doc.Text()) {
				lines = append(lines, fmt.Sprintf("- %s: `%s`\n", f.dir, fn.Name.Name))
			}
		}
	}
	slices.Sort(lines)
	return lines
}
