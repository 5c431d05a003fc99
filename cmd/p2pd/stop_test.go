package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	child "github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/testsize"
)

// A process is a p2pd instance that runs as a child process.
type process struct {
	cmd    *exec.Cmd
	output *bytes.Buffer
	exited chan error
}

// startProcess runs the test binary as p2pd and waits until its registry responds.
func startProcess(t *testing.T, config, registry string) *process {
	t.Helper()
	path, err := exec.LookPath("p2pd") // outside test scripts, p2pd may not be in PATH
	if err != nil {
		self, err := os.Executable()
		if err != nil {
			t.Fatal(err)
		}
		path = filepath.Join(t.TempDir(), "p2pd")
		if err := os.Symlink(self, path); err != nil {
			t.Fatal(err)
		}
	}

	p := &process{output: &bytes.Buffer{}, exited: make(chan error, 1)}
	p.cmd = exec.Command(path, "--config", config)
	p.cmd.Stdout, p.cmd.Stderr = p.output, p.output
	p.cmd.SysProcAttr = child.Attributes()

	started := make(chan error)
	go func() {
		// The kernel signals the child (Pdeathsig) when the thread that started it exits. Lock this thread so that
		// other tests cannot terminate it.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		started <- p.cmd.Start()
		p.exited <- p.cmd.Wait()
	}()
	if err := <-started; err != nil {
		t.Fatal(err)
	}

	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(5 * time.Millisecond) {
		if r, err := http.Get("http://" + registry + "/v2/"); err == nil {
			_ = r.Body.Close()
			return p
		}
		select {
		case err := <-p.exited:
			t.Fatalf("p2pd exited during startup with %v: %s", err, p.output)
		default:
		}
		if time.Now().After(deadline) {
			_ = p.cmd.Process.Kill()
			t.Fatalf("p2pd did not respond within 3 minutes: %s", p.output)
		}
	}
}

// wait waits for the process to exit and returns its exit code.
func (p *process) wait(t *testing.T) (code int) {
	t.Helper()
	const limit = 3 * time.Minute
	select {
	case err := <-p.exited:
		if exit, ok := errors.AsType[*exec.ExitError](err); ok {
			return exit.ExitCode()
		}
		if err != nil {
			t.Fatal(err)
		}
		return 0
	case <-time.After(limit):
		_ = p.cmd.Process.Kill()
		<-p.exited
		t.Fatalf("p2pd is still running after %v: %s", limit, p.output)
		return 0
	}
}

// startHubWithBlob starts a mock registry that serves one blob of the given size at rate bytes per second.
func startHubWithBlob(t *testing.T, size int, rate int64) (h *hub.Hub, digest string) {
	t.Helper()
	h, err := hub.Start(hub.Config{Rate: rate})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })

	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(data)
	d, err := h.PutBlob("library/app", data)
	if err != nil {
		t.Fatal(err)
	}
	return h, d.String()
}

// setGrace sets registry.shutdown_grace in a configuration file that configFile created.
func setGrace(t *testing.T, config, grace string) {
	t.Helper()
	text, err := os.ReadFile(config)
	if err != nil {
		t.Fatal(err)
	}

	text = bytes.Replace(text, []byte("registry: {"), []byte("registry: {shutdown_grace: "+grace+", "), 1)
	if err := os.WriteFile(config, text, 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestShutdownFinishesActiveResponse(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()

	h, digest := startHubWithBlob(t, 6<<20, 3<<20) // the download takes 2s
	config, registry := configFile(t, h.URL(), "")
	setGrace(t, config, "1h") // p2pd must exit when its last response completes, not when the grace period expires
	p := startProcess(t, config, registry)

	r, err := http.Get("http://" + registry + "/v2/library/app/blobs/" + digest)
	if err != nil || r.StatusCode != http.StatusOK {
		t.Fatalf("GET blob = %v, %v; want status 200", r, err)
	}
	defer func() { _ = r.Body.Close() }()

	sum := sha256.New()
	if _, err := io.CopyN(sum, r.Body, 1000); err != nil {
		t.Fatal(err)
	}

	if err := p.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(sum, r.Body); err != nil {
		t.Errorf("reading the response after SIGTERM failed: %v", err)
	}
	if got := fmt.Sprintf("sha256:%x", sum.Sum(nil)); got != digest {
		t.Errorf("response digest = %s; want %s", got, digest)
	}

	if code := p.wait(t); code != 0 {
		t.Errorf("p2pd exited with code %d; want 0\n%s", code, p.output)
	}
	if _, err := http.Get("http://" + registry + "/v2/"); err == nil {
		t.Error("GET /v2/ succeeded after p2pd exited; want a connection error")
	}
}

func TestShutdownEnforcesGracePeriod(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()

	// The download takes 16s, so it would complete within the default grace period of 20s.
	h, digest := startHubWithBlob(t, 8<<20, 512<<10)
	config, registry := configFile(t, h.URL(), "")
	setGrace(t, config, "1s")
	p := startProcess(t, config, registry)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+registry+"/v2/library/app/blobs/"+digest, nil)
	if err != nil {
		t.Fatal(err)
	}
	r, err := http.DefaultClient.Do(req)
	if err != nil || r.StatusCode != http.StatusOK {
		t.Fatalf("GET blob = %v, %v; want status 200", r, err)
	}
	defer func() { _ = r.Body.Close() }()

	if err := p.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if code := p.wait(t); code != 0 {
		t.Errorf("p2pd exited with code %d; want 0\n%s", code, p.output)
	}

	if n, err := io.Copy(io.Discard, r.Body); err == nil {
		t.Errorf("read %d bytes without error after the grace period; want a truncated response", n)
	}
}

// p2pd exits cleanly after two consecutive signals. The second signal does not always arrive during the shutdown,
// because the kernel may merge it with the first.
func TestShutdownToleratesSecondSignal(t *testing.T) {
	testsize.SkipIfShort(t)
	t.Parallel()
	h, _ := startHubWithBlob(t, 1000, 0)
	config, registry := configFile(t, h.URL(), "")

	for range 2 { // the second run reuses the first run's data directory
		p := startProcess(t, config, registry)
		for range 2 {
			if err := p.cmd.Process.Signal(syscall.SIGINT); err != nil && !errors.Is(err, os.ErrProcessDone) {
				t.Fatal(err)
			}
		}
		if code := p.wait(t); code != 0 {
			t.Errorf("p2pd exited with code %d; want 0\n%s", code, p.output)
		}
	}
}
