package systemtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
)

// builds maps each program's path to a sync.OnceValue function that builds the program.
var builds sync.Map

// Program builds a main package and returns the path to the statically linked binary. pkg is relative to the repository
// root, such as "./cmd/p2pd".
//
// All tests share one output directory, so Go relinks a program only after its sources have changed.
func Program(t *testing.T, pkg string) string {
	t.Helper()
	return ProgramFor(t, pkg, runtime.GOARCH)
}

// ProgramFor is like Program but builds for the architecture arch, such as "arm64".
func ProgramFor(t *testing.T, pkg, arch string) string {
	t.Helper()
	program := Cache(filepath.Join("test-programs", arch, filepath.Base(pkg)))
	once, _ := builds.LoadOrStore(program, sync.OnceValue(func() error { return build(pkg, arch, program) }))
	if err := once.(func() error)(); err != nil {
		t.Fatalf("build %s: %v", pkg, err)
	}
	return program
}

func build(pkg, arch, program string) error {
	if err := os.MkdirAll(filepath.Dir(program), 0o755); err != nil {
		return err
	}

	// Take a file lock, because another package's tests may be building the same program.
	lock, err := os.Create(program + ".lock")
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}

	// Use the same flags as release builds, so that building the Debian package and the container image can reuse the
	// build cache.
	args := []string{"build", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", program, pkg}
	cmd := exec.CommandContext(interrupted(), "go", args...)
	cmd.Dir = root()
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOARCH="+arch)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}
