//go:build system

package registryapi_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/registrytest"
)

// tracedEnv is the environment variable that marks the child process running under strace.
const tracedEnv = "PULLONCE_TRACED_BLOB"

func TestSystemBlobFilesUseSendfile(t *testing.T) {
	strace := needs.Program(t, "strace")
	out := filepath.Join(t.TempDir(), "trace")
	cmd := exec.CommandContext(t.Context(), strace, "-f", "-e", "trace=sendfile", "-o", out,
		os.Args[0], "-test.run", "^TestSendfileHelperProcess$", "-test.v")
	cmd.Env = append(os.Environ(), tracedEnv+"=1")
	if output, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("running %v: %v\n%s", cmd.Args, err, output)
	}

	trace, err := os.ReadFile(out)
	if err != nil {
		t.Fatal(err)
	}

	sent := 0
	for _, match := range regexp.MustCompile(`sendfile.* = (\d+)\n`).FindAllSubmatch(trace, -1) {
		n, err := strconv.Atoi(string(match[1]))
		if err != nil {
			t.Fatal(err)
		}
		sent += n
	}
	if want := tracedSize + tracedSize - 1000 + 2<<20; sent != want {
		t.Errorf("sendfile sent %d bytes; want %d", sent, want)
	}
}

const tracedSize = 20 << 20

// TestSendfileHelperProcess downloads a complete blob and two ranges. TestSystemBlobFilesUseSendfile runs it under
// strace.
func TestSendfileHelperProcess(t *testing.T) {
	if os.Getenv(tracedEnv) == "" {
		t.Skip("runs only as a child process of TestSystemBlobFilesUseSendfile")
	}
	data := randomBytes(tracedSize)
	server, path := serveFile(t, registrytest.Config(), data)

	if got := send(t, server, "GET", path); got.Status != 200 || got.Body != string(data) {
		t.Errorf("GET blob = %d with %d bytes; want 200 with the original %d bytes",
			got.Status, len(got.Body), len(data))
	}

	got := send(t, server, "GET", path, "Range", "bytes=1048576-3145727")
	if got.Status != 206 || got.Body != string(data[1<<20:3<<20]) {
		t.Errorf("GET from offset 1 MiB = %d with %d bytes; want 206 with the next 2 MiB", got.Status, len(got.Body))
	}

	got = send(t, server, "GET", path, "Range", "bytes=1000-")
	if got.Status != 206 || got.Body != string(data[1000:]) {
		t.Errorf("GET from offset 1000 = %d with %d bytes; want 206 with the remaining %d bytes",
			got.Status, len(got.Body), len(data)-1000)
	}
}
