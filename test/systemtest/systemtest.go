// Package systemtest provides helpers for tests with the "system" build tag. Start with NewFarm, which creates a farm
// of network namespaces and saves its logs on failure, and Program, which builds each binary once.
//
// Logs go to files, and tests report progress with Notef instead of t.Logf, so that a failed test's output begins with
// the cause. All functions are safe for concurrent use.
package systemtest

import (
	"context"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// OnlyLong skips the test except under make test-long. The reason should state what provides equivalent coverage in CI.
func OnlyLong(t *testing.T, reason string) {
	t.Helper()
	if !testsize.Long() {
		t.Skip("skipping outside make test-long: " + reason)
	}
}

// Context returns a context that is cancelled when the test ends, the time limit expires, or the process is
// interrupted. This lets an interrupted test clean up its daemons and namespaces.
func Context(t *testing.T, limit time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(interrupted(), limit)
	t.Cleanup(cancel)
	return ctx
}

var interrupted = sync.OnceValue(func() context.Context {
	ctx, _ := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	return ctx
})

// NewFarm returns a farm with no hosts and closes it when the test ends. If the test fails, the hosts' logs are saved
// first. NewFarm requires root and the given programs; see package needs.
func NewFarm(t *testing.T, programs ...string) *netfarm.Farm {
	t.Helper()
	needs.NoError(t, netfarm.CheckPrerequisites(programs...))
	cfg := netfarm.Config{Keep: Keep()}
	if dir := os.Getenv(enginesEnv); dir != "" {
		cfg.Programs = filepath.Join(dir, "bin")
	}

	farm, err := netfarm.New(interrupted(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		SaveLogs(t, farm.Dir())
		if err := farm.Close(); err != nil {
			t.Error(err)
		}
	})
	return farm
}

// Keep reports whether tests should preserve their hosts' temporary directories. Set KEEP=1 to enable it.
func Keep() bool { return os.Getenv("KEEP") != "" }

// Cache returns the absolute path of a file below .cache in the repository.
func Cache(path string) string { return filepath.Join(root(), ".cache", path) }

// Tool returns the absolute path of a program or directory that scripts/setup-test-tools.sh installs, such as
// "docker-26/dockerd". Under make test-engines, it returns the replacements for the newest engines instead.
func Tool(path string) string {
	name, _, _ := strings.Cut(path, "/")
	if dir := os.Getenv(enginesEnv); dir != "" && (name == "docker-29" || name == "containerd-2") {
		return filepath.Join(dir, path)
	}
	return Cache(filepath.Join("tools", path))
}

// enginesEnv is the variable that make test-engines sets to the directory that scripts/use-engines.sh has prepared.
const enginesEnv = "PULLONCE_TEST_ENGINES"

var root = sync.OnceValue(func() string {
	out, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		panic("find repository root: " + err.Error())
	}
	return filepath.Dir(strings.TrimSpace(string(out)))
})
