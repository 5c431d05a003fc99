// Package testsize tells a test how much work to do. By default a test uses few seeds and small sizes, so that `go test
// ./...` takes minutes. `make test-long` sets PULLONCE_TEST_LONG=1, which selects all scenarios and the full sizes.
package testsize

import (
	"flag"
	"os"
	"testing"
)

// Long reports whether tests run at their full size.
func Long() bool { return os.Getenv("PULLONCE_TEST_LONG") == "1" }

// Pick returns long when tests run at their full size, and usual otherwise.
func Pick[T any](usual, long T) T {
	if Long() {
		return long
	}
	return usual
}

// SkipIfShort skips a test under go test -short. It is used by package randomday and by tests that start processes.
func SkipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipped with -short")
	}
}

// Heavy skips a CPU-intensive test so that a plain `make test` stays quick. The test runs with CI=true, which .ci/run
// and GitHub Actions set, at full size, or when -run selects it.
func Heavy(t *testing.T) {
	t.Helper()
	selected := flag.Lookup("test.run").Value.String() != ""
	if selected || Long() || os.Getenv("CI") == "true" {
		return
	}
	t.Skip("heavy test: set CI=true, or select it with -run")
}
