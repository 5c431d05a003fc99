// Package e2e tests a farm with real container engines. Each host is a network namespace with its own node on 127.0.0.1:5000
// and its own engines, configured as docs/engines.md says. A stand-in for Docker Hub in another namespace counts the bytes that
// cross the upstream link.
//
// The tests need root and the programs that scripts/setup-test-tools.sh installs. Without them the tests are skipped, or fail
// when CI is "true".
package e2e

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// testLimit bounds each test. Only a broken program reaches it, however busy the machine is.
const testLimit = 10 * time.Minute

// interrupted is done when the tests are interrupted. Then they fail and remove their farms.
var interrupted, _ = signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)

// TestMain runs at least four tests at the same time, because many of them wait for the timeouts of engines.
func TestMain(m *testing.M) {
	if err := flag.Set("test.parallel", fmt.Sprint(max(4, runtime.GOMAXPROCS(0)))); err != nil {
		panic(err)
	}
	code := m.Run()
	_ = os.RemoveAll(programsDir())
	os.Exit(code)
}

// programs are the paths of the tested programs and of crane.
type programs struct{ p2pd, p2pctl, crane string }

func programsDir() string {
	return filepath.Join(os.TempDir(), fmt.Sprintf("p2pd-e2e-%d", os.Getpid()))
}

// built builds the programs once.
var built = sync.OnceValues(func() (programs, error) {
	dir := programsDir()
	p := programs{filepath.Join(dir, "p2pd"), filepath.Join(dir, "p2pctl"), filepath.Join(dir, "crane")}
	err := os.MkdirAll(dir, 0o755)
	for _, args := range [][]string{
		{"-C", "../..", "-o", dir, "./cmd/p2pd", "./cmd/p2pctl"},
		{"-C", "../../tools/crane", "-o", p.crane, "github.com/google/go-containerregistry/cmd/crane"},
	} {
		// -C has to be the first flag.
		cmd := exec.CommandContext(interrupted, "go", append([]string{"build"}, args...)...)
		if out, failed := cmd.CombinedOutput(); failed != nil {
			err = errors.Join(err, fmt.Errorf("go build %s: %w: %s", strings.Join(args, " "), failed, out))
		}
	}
	return p, err
})

// build returns the programs. It builds them in the first test that calls it.
func build(t *testing.T) programs {
	t.Helper()
	p, err := built()
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// limitedContext returns a context that is done when the test ends, after limit, or when the tests are interrupted.
func limitedContext(t *testing.T, limit time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(interrupted, limit)
	t.Cleanup(cancel)
	return ctx
}
