package main

import (
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/pullonce/pullonce/internal/support/version"
	"github.com/pullonce/pullonce/test/loopback"
	"github.com/pullonce/pullonce/test/testsize"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){
		"p2pd": func() {
			ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
			code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
			stop()
			os.Exit(code)
		},
	})
}

func TestStories(t *testing.T) {
	testsize.SkipIfShort(t)
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata",
		RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			env.Setenv("HOST", loopback.Host())
			env.Setenv("RELEASE", version.String())
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"exits":  exits,
			"ports":  ports,
			"takes":  takes,
			"starts": starts,
			"stops":  stops,
		},
	})
}

// exits CODE COMMAND... runs the command and wants that exit code.
func exits(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: exits CODE COMMAND...")
	}
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	got := 0
	if err := ts.Exec(args[1], args[2:]...); err != nil {
		exit, ok := errors.AsType[*exec.ExitError](err)
		if !ok {
			ts.Fatalf("%v: %v", args[1:], err)
		}
		got = exit.ExitCode()
	}
	if got != want {
		ts.Fatalf("%v: exit code %d; want %d\n%s%s", args[1:], got, want, ts.ReadFile("stdout"), ts.ReadFile("stderr"))
	}
}

// ports VARIABLE... sets each variable to a port of $HOST that nothing listens on, and that the story has not got
// before.
func ports(ts *testscript.TestScript, neg bool, args []string) {
	if neg {
		ts.Fatalf("usage: ports VARIABLE...")
	}
	for len(args) > 0 {
		l, err := net.Listen("tcp", ts.Getenv("HOST")+":0")
		ts.Check(err)
		ts.Check(l.Close())
		_, port, err := net.SplitHostPort(l.Addr().String())
		ts.Check(err)
		if ts.Getenv("GIVEN_"+port) != "" {
			continue
		}
		ts.Setenv("GIVEN_"+port, "yes")
		ts.Setenv(args[0], port)
		args = args[1:]
	}
}

// takes PORT listens on that port of $HOST until the story ends.
func takes(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: takes PORT")
	}
	l, err := net.Listen("tcp", net.JoinHostPort(ts.Getenv("HOST"), args[0]))
	ts.Check(err)
	ts.Defer(func() { _ = l.Close() })
}

// starts NAME COMMAND... starts the command and waits until its log says that it serves. Its process id is then the
// variable NAME and its log the file NAME.log.
func starts(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: starts NAME COMMAND...")
	}
	path, err := exec.LookPath(args[1])
	ts.Check(err)
	log, err := os.Create(ts.MkAbs(args[0] + ".log"))
	ts.Check(err)
	cmd := exec.Command(path, args[2:]...)
	cmd.Dir = ts.MkAbs(".")
	cmd.Stdout = log
	cmd.Stderr = log
	cmd.Env = append(os.Environ(), "HOME="+ts.MkAbs("."))
	ts.Check(cmd.Start())
	ended := make(chan struct{})
	go func() {
		_ = cmd.Wait()
		_ = log.Close()
		close(ended)
	}()
	ts.Defer(func() {
		_ = cmd.Process.Kill()
		<-ended
	})
	ts.Setenv(args[0], strconv.Itoa(cmd.Process.Pid))
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(5 * time.Millisecond) {
		if text := ts.ReadFile(args[0] + ".log"); strings.Contains(text, "node is serving") {
			return
		}
		select {
		case <-ended:
			ts.Fatalf("%v ended: %s", args[1:], ts.ReadFile(args[0]+".log"))
		default:
		}
		if time.Now().After(deadline) {
			ts.Fatalf("%v does not serve after 3 minutes: %s", args[1:], ts.ReadFile(args[0]+".log"))
		}
	}
}

// stops PID SIGNAL sends the process a signal and waits until it is gone.
func stops(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: stops PID SIGNAL")
	}
	pid, err := strconv.Atoi(args[0])
	ts.Check(err)
	s, ok := map[string]syscall.Signal{"TERM": syscall.SIGTERM, "INT": syscall.SIGINT, "KILL": syscall.SIGKILL}[args[1]]
	if !ok {
		ts.Fatalf("no signal %q", args[1])
	}
	ts.Check(syscall.Kill(pid, s))
	for deadline := time.Now().Add(3 * time.Minute); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		if err := syscall.Kill(pid, 0); errors.Is(err, syscall.ESRCH) {
			return
		}
	}
	ts.Fatalf("process %d is still there 3 minutes after SIG%s", pid, args[1])
}

// configFile writes a configuration whose addresses are free ports, and gives its path.
func configFile(t *testing.T, upstream, extra string) (path, registry string) {
	t.Helper()
	var at [4]string
	host := loopback.Host()
	for i := range at {
		l, err := net.Listen("tcp", host+":0")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }()
		at[i] = l.Addr().String()
	}
	dir := t.TempDir()
	text := "data_dir: " + filepath.Join(dir, "data") + "\n" +
		"registry: {listen: [\"" + at[0] + "\"]}\n" +
		"peer: {listen: \"" + at[1] + "\", advertise: \"" + at[1] + "\"}\n" +
		"gossip: {listen: \"" + at[2] + "\", advertise: \"" + at[2] + "\"}\n" +
		"admin: {listen: \"" + at[3] + "\", socket: \"\"}\n" +
		"cache: {min_free: 1MiB}\n" + // the disk may be nearly full
		"upstreams: {docker.io: {url: \"" + upstream + "\"}}\n" + extra
	path = filepath.Join(dir, "p2pd.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path, at[0]
}
