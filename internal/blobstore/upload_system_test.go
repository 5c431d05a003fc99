//go:build system

package blobstore_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/needs"
)

// The upload directory must be synced only once per upload, even if the client sends the data in several requests.
func TestSystemResumedUploadSyncsDirectoryOnce(t *testing.T) {
	const tracedEnv = "PULLONCE_TRACED" // set in the traced process
	if os.Getenv(tracedEnv) != "" {
		s := openFaulty(t, &fault{}, nil)
		u := startUpload(t, s)
		for range 3 {
			if err := u.Close(); err != nil {
				t.Fatal(err)
			}
			u = reopenUpload(t, s, u.ID())
			appendAll(t, u, []byte("chunk"))
		}
		return
	}

	strace := needs.Program(t, "strace")
	child := exec.Command(strace, "-f", "-y", "-e", "trace=fsync", os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), tracedEnv+"=1")
	trace, err := child.CombinedOutput()
	if err != nil {
		t.Fatalf("running the upload under strace: %v\n%s", err, trace)
	}
	if got := strings.Count(string(trace), "/uploads>"); got != 1 {
		t.Errorf("the upload directory was synced %d times; want 1:\n%s", got, trace)
	}
}
