//go:build system

package main

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The example commands that `make farm` prints must work when pasted into a shell.
func TestSystemExploreModePrintsWorkingCommands(t *testing.T) {
	needs.Program(t, "curl")
	systemtest.Program(t, "./cmd/p2pctl")
	args := smallFarmArgs(t, "-explore")
	ctx := systemtest.Context(t, 5*time.Minute)
	printed := startFarm(t, ctx, args)

	// find returns the first capture group from each matching output line, joined by newlines.
	find := func(expression string) string {
		t.Helper()
		var lines []string
		for _, match := range regexp.MustCompile("(?m)^"+expression).FindAllStringSubmatch(printed, -1) {
			lines = append(lines, match[1])
		}
		if len(lines) == 0 {
			t.Fatalf("stdout does not match %q:\n%s", expression, printed)
		}
		return strings.Join(lines, "\n")
	}
	shell := func(commands string) (string, error) {
		out, err := exec.CommandContext(ctx, "sh", "-ec", find(`  (export .*)`)+"\n"+commands).CombinedOutput()
		systemtest.Notef(t, "%s\n%s", commands, out)
		return string(out), err
	}

	status := find(`  (p2pctl status)`)
	pull := find(`  (curl .*)`)
	dashboard := find(`Dashboard: (.*)`)
	tokenFile := shellQuote(find(`Admin token file, to unlock the dashboard: (.*)`))
	for _, step := range []struct{ commands, want string }{
		{"curl -fsS " + dashboard, "<title>"},
		{`curl -fsS -H "Authorization: Bearer $(cat ` + tokenFile + `)" ` + dashboard + "v1/events", ""},
		{status, "3 members"},
		{"! " + status + " | grep 'container engine'", ""},
		{pull, ""},
		{"p2pctl pulls", "docker.io/"},
		{"p2pctl doctor || true", "√ test pull"}, // the other checks depend on this machine's engines
		{find(`  (p2pctl warm .*)`), "3 of 3 hosts ready"},
		{find(`  (kill .*)`), ""},
	} {
		if out, err := shell(step.commands); err != nil || !strings.Contains(out, step.want) {
			t.Fatalf("command %s returned %v; want success and output with %q:\n%s", step.commands, err, step.want, out)
		}
	}

	err := process.Poll(ctx, func(context.Context) error {
		out, err := shell(status)
		if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == 3 {
			return nil
		}
		return errors.New(out)
	})
	if err != nil {
		t.Fatalf("%s did not exit with code 3 after a node was killed:\n%v", status, err)
	}

	if out, err := shell(pull); err != nil {
		t.Errorf("%s after killing a node = %v; want success:\n%s", pull, err, out)
	}
}

// The demo must clean up even if its stdout is closed. This happens in `make farm | tee log`, where Ctrl-C stops tee
// first.
func TestSystemExploreModeCleansUpWithClosedStdout(t *testing.T) {
	program := systemtest.Program(t, "./scripts/demo")
	cmd := exec.CommandContext(systemtest.Context(t, 5*time.Minute), program, smallFarmArgs(t, "-explore")...)
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	readCommands(stdout)
	if err := errors.Join(stdout.Close(), cmd.Process.Signal(os.Interrupt), cmd.Wait()); err != nil {
		t.Errorf("interrupting the demo: %v; want a clean exit", err)
	}
	checkTempDirEmpty(t)
}

// startFarm starts the demo and returns its output up to the Ctrl-C prompt. When the test ends, startFarm interrupts
// the demo and checks that it exits successfully and leaves no files.
func startFarm(t *testing.T, ctx context.Context, args []string) string {
	t.Helper()
	ctx, interrupt := context.WithCancel(ctx)
	read, write := io.Pipe()
	var stderr strings.Builder
	exit := make(chan int, 1)
	go func() {
		exit <- run(ctx, args, write, &stderr)
		_ = write.Close()
	}()

	t.Cleanup(func() {
		interrupt()
		_ = read.Close()
		if code := <-exit; code != exitOK {
			t.Errorf("demo with arguments %q exited with code %d and stderr %q; want code %d",
				args, code, &stderr, exitOK)
		}
		checkTempDirEmpty(t)
	})

	return readCommands(read)
}

// readCommands returns the demo's output up to the line that mentions Ctrl-C.
func readCommands(stdout io.Reader) string {
	var printed []string
	lines := bufio.NewScanner(stdout)
	for lines.Scan() && !strings.Contains(lines.Text(), "Ctrl-C") {
		printed = append(printed, lines.Text())
	}
	return strings.Join(printed, "\n")
}
