package process_test

import (
	"context"
	"errors"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/process"
)

func start(t *testing.T, script string) *process.Process {
	t.Helper()
	p, err := process.Start(exec.Command("sh", "-c", script), "script", filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Kill)
	return p
}

func TestPollReportsExitStatusAndLog(t *testing.T) {
	p := start(t, "echo out of luck >&2; exit 7")
	err := p.Poll(t.Context(), func(context.Context) error { return errors.New("not ready") })
	exitErr, ok := errors.AsType[*process.ExitedError](err)
	if !ok || !strings.Contains(err.Error(), "exit status 7") || !strings.Contains(exitErr.Log, "out of luck") {
		t.Errorf("Poll() = %v; want an ExitedError with the exit status and the log", err)
	}
}

func TestStopKillsProcessIgnoringSIGTERM(t *testing.T) {
	p := start(t, "trap '' TERM; echo ready; while :; do sleep 0.01; done")
	err := p.Poll(t.Context(), func(context.Context) error {
		if !strings.Contains(p.Log(), "ready") {
			return errors.New("script has not installed its SIGTERM trap yet")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := p.Stop(10 * time.Millisecond); err == nil || p.Exited() == nil {
		t.Errorf("Stop() = %v, Exited() = %v; want an error from both", err, p.Exited())
	}
}

func TestPollIncludesLastErrorWhenCancelled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	errNotReady := errors.New("not ready")
	err := process.Poll(ctx, func(context.Context) error {
		cancel()
		return errNotReady
	})
	if !errors.Is(err, errNotReady) || !errors.Is(err, context.Canceled) {
		t.Errorf("Poll() = %v; want an error wrapping both %v and %v", err, errNotReady, context.Canceled)
	}
}
