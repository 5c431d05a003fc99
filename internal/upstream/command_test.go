package upstream

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestCredentialProgramTimeoutKillsProcessGroup(t *testing.T) {
	pids := filepath.Join(t.TempDir(), "pids")
	program := []string{"sh", "-c", `sleep 300 & echo $! $$ >"$0"; wait`, pids}

	var raw []byte
	// On a busy machine, the program may time out before it starts its child, so retry with longer timeouts.
	for timeout := 300 * time.Millisecond; len(raw) == 0; timeout *= 2 {
		began := time.Now()
		_, err := runProgram(t.Context(), timeout, program, "")
		took := time.Since(began)
		want := fmt.Sprint("no response within ", timeout)
		if err == nil || !strings.Contains(err.Error(), want) || took >= 300*time.Second {
			t.Fatalf("hanging credential program returned %v after %v; want a timeout error after %v",
				err, took, timeout)
		}
		raw, _ = os.ReadFile(pids)
	}

	for text := range strings.FieldsSeq(string(raw)) {
		pid, err := strconv.Atoi(text)
		if err != nil {
			t.Fatal(err)
		}
		waitForExit(t, pid)
	}
}

func TestCredentialProgramLeavesNoChildProcesses(t *testing.T) {
	out, err := runProgram(t.Context(), 10*time.Second, []string{"sh", "-c", `sleep 60 & echo $!`}, "")
	if err != nil {
		t.Fatal(err)
	}

	pid, err := strconv.Atoi(strings.TrimSpace(string(out)))
	if err != nil {
		t.Fatal(err)
	}
	waitForExit(t, pid)
}

// waitForExit waits until the process has exited. A zombie process counts as exited.
func waitForExit(t *testing.T, pid int) {
	t.Helper()
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(5 * time.Millisecond) {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil || syscall.Kill(pid, 0) != nil || strings.Contains(string(stat), ") Z ") {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("process %d is still running after 3 minutes; want it killed", pid)
		}
	}
}

func TestIdentityCachesAreBounded(t *testing.T) {
	cfg := Default()
	c, err := New(cfg, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	for i := range 2000 {
		view := c.As(ClientIdentity(Secret(fmt.Sprintf("Bearer client-%d", i))))
		if view.clientAuthorizer != c.As(ClientIdentity(Secret(fmt.Sprintf("Bearer client-%d", i)))).clientAuthorizer {
			t.Fatal("using the same client identity twice created two authorizers; want the first one reused")
		}

		for j := range 100 {
			view.clientAuthorizer.tokens.SetFor(challenge{scope: strconv.Itoa(j)}, cachedToken{text: "t"}, time.Hour)
			view.clientAuthorizer.redirects.SetFor(redirectKey{strconv.Itoa(j), oci.Digest{}}, nil, time.Hour)
		}
		n := len(view.clientAuthorizer.tokens.Keys())
		if n > maxClientTokens || len(view.clientAuthorizer.redirects.Keys()) > maxClientRedirects {
			t.Fatalf("client has %d cached tokens and %d cached redirects; want at most %d and %d",
				n, len(view.clientAuthorizer.redirects.Keys()), maxClientTokens, maxClientRedirects)
		}
	}

	if n := len(c.authorizers.Load().clients.Keys()); n > maxClients {
		t.Errorf("cache holds %d clients; want at most %d", n, maxClients)
	}

	if err := c.Reload(nil); err != nil {
		t.Fatal(err)
	}
	if n := len(c.authorizers.Load().clients.Keys()); n != 0 {
		t.Errorf("cache holds %d clients after Reload; want 0", n)
	}
}

func TestCredentialProgramDoesNotInheritDaemonEnvVars(t *testing.T) {
	t.Setenv("P2PD_TRUST_JOIN_TOKEN", "secret")
	t.Setenv("P2PD_", "secret")
	t.Setenv("OTHER_P2PD_SETTING", "kept")

	out, err := runProgram(t.Context(), 10*time.Second, []string{"env"}, "")
	if err != nil {
		t.Fatal(err)
	}

	text := "\n" + string(out)
	if strings.Contains(text, "\nP2PD_") {
		t.Error("program inherited P2PD_* environment variables; want none")
	}
	if !strings.Contains(text, "\nOTHER_P2PD_SETTING=kept\n") || !strings.Contains(text, "\nPATH=") {
		t.Error("program did not inherit OTHER_P2PD_SETTING or PATH; want both")
	}
}
