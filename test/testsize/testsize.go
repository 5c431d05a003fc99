// Package testsize tells a test how much work to do. By default a test uses few seeds and small sizes, so that `go test
// ./...` takes minutes. `make test-long` sets PULLONCE_TEST_LONG=1, which selects all scenarios and the full sizes.
package testsize

import (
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

// SkipIfShort skips a test under go test -short. Random days and tests that start processes call it.
func SkipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipped with -short")
	}
}
