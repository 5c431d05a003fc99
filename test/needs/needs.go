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

// Program returns the path of the named program. If the program is missing, the test is skipped (or fails in CI).
func Program(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	NoError(t, err)
	return path
}

// Root skips the test if the process is not running as root. In CI, it fails the test instead.
func Root(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		NoError(t, errors.New("test requires root"))
	}
}

// NoError skips the test if err, the result of a prerequisite check, is non-nil. In CI, it fails the test instead.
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
