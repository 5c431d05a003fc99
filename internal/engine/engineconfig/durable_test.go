//go:build system

package engineconfig

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/needs"
)

func TestSystemConfigWriteSyncsParentDirectories(t *testing.T) {
	const rootEnv = "PULLONCE_TRACED_ROOT" // This variable is set only in the child process.
	if root := os.Getenv(rootEnv); root != "" {
		change := Change{Root: root, Path: filepath.Join(root, "docker.io", hostsFile), After: Content{"new", true}}
		if err := change.write(); err != nil {
			t.Fatal(err)
		}
		return
	}

	strace := needs.Program(t, "strace")
	child := exec.Command(strace, "-f", "-y", "-e", "trace=fsync", os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), rootEnv+"="+filepath.Join(t.TempDir(), "etc", "certs.d"))
	trace, err := child.CombinedOutput()
	if err != nil {
		t.Fatalf("write under strace: %v\n%s", err, trace)
	}

	for _, dir := range []string{"/etc", "/certs.d", "/docker.io"} {
		if !strings.Contains(string(trace), dir+">") {
			t.Errorf("write did not sync %s:\n%s", dir, trace)
		}
	}
}
