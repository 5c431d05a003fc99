// Package testsize controls the scale of tests. By default, tests use few seeds and small inputs so that `go test
// ./...` finishes in minutes. `make test-long` sets PULLONCE_TEST_LONG=1, which enables all scenarios at full size.
//
// Use [Pick] to choose a size, and [Heavy] to skip a CPU-intensive test.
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

// SkipIfShort skips a test under go test -short.
func SkipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipped with -short")
	}
}

// Heavy skips a CPU-intensive test to keep `make test` fast. The test is not skipped if the -run flag is set, [Long]
// returns true, or CI=true is in the environment (as in .ci/run and GitHub Actions).
func Heavy(t *testing.T) {
	t.Helper()
	selected := flag.Lookup("test.run").Value.String() != ""
	if selected || Long() || os.Getenv("CI") == "true" {
		return
	}
	t.Skip("heavy test: set CI=true, or select it with -run")
}
