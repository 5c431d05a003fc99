// Package needs checks the prerequisites of system tests: root privileges (Root) and external programs (Program). If a
// prerequisite is missing, the test is skipped. When CI=true, the test fails instead, so that CI cannot silently skip
// tests.
package needs

import (
	"errors"
	"os"
	"os/exec"
	"testing"
)

// Program returns the path of the named program. If it is not installed, Program skips the test, or fails it in CI.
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
