// Package needs checks the preconditions of system tests: root privileges (Root) and external programs (Program). If
// one is missing, the test is skipped. With CI=true it fails instead, so that CI never passes without having run it.
package needs

import (
	"errors"
	"os"
	"os/exec"
	"testing"
)

// Program returns the path of an installed program.
func Program(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	NoError(t, err)
	return path
}

// Root skips the test, or fails it in CI, unless it runs as root.
func Root(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		NoError(t, errors.New("the test needs root"))
	}
}

// NoError skips the test, or fails it in CI, if a prerequisite check returned an error.
func NoError(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		return
	}
	if os.Getenv("CI") == "true" {
		t.Fatal(err)
	}
	t.Skipf("%v; run make test-system as root", err)
}
