// Package golden compares test output with committed files and prints any differences as a unified diff.
//
// It adds the -update flag to test binaries that import it. With this flag, the files are rewritten instead of
// compared. Parallel tests may use the package as long as they check different files.
package golden

import (
	"flag"
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/diff"
)

var update = flag.Bool("update", false, "rewrite the golden files of the selected tests")

// Updating reports whether the -update flag is set.
func Updating() bool { return *update }

// Check fails the test if got differs from the contents of the file at path. The failure message includes advice, which
// should tell the reader how to resolve the difference.
func Check(t testing.TB, path, got, advice string) {
	t.Helper()
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}

	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatalf("%v; %s", err, advice)
	}
	if d := diff.Diff(path, want, "actual output", []byte(got)); d != nil {
		t.Errorf("output differs from %s; %s\n%s", path, advice, d)
	}
}

// CheckGenerated is like Check, for a file that "make generate" derives from the code. The calling test must match
// GENERATORS in the Makefile.
func CheckGenerated(t testing.TB, path, got string) {
	t.Helper()
	Check(t, path, got, `run "make generate" to update it`)
}
