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

func TestScripts(t *testing.T) {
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
			"ports":  allocatePorts,
			"takes":  occupyPort,
			"starts": startDaemon,
			"stops":  stopDaemon,
		},
	})
}

// exits implements the script command "exits CODE COMMAND...", which runs a command and checks its exit code.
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
			ts.Fatalf("cannot run %v: %v", args[1:], err)
		}
		got = exit.ExitCode()
	}

	if got != want {
		ts.Fatalf("command %v exited with code %d; want %d\n%s%s",
			args[1:], got, want, ts.ReadFile("stdout"), ts.ReadFile("stderr"))
	}
}

// allocatePorts implements the script command "ports VARIABLE...", which sets each variable to a free port on $HOST.
// It never assigns the same port twice in one script.
func allocatePorts(ts *testscript.TestScript, neg bool, args []string) {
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

// occupyPort implements the script command "takes PORT", which listens on $HOST:PORT until the script finishes.
func occupyPort(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: takes PORT")
	}
	l, err := net.Listen("tcp", net.JoinHostPort(ts.Getenv("HOST"), args[0]))
	ts.Check(err)
	ts.Defer(func() { _ = l.Close() })
}

// startDaemon implements the script command "starts NAME COMMAND...", which starts a command and waits until it logs
// that it is serving. It stores the process ID in the variable NAME and writes the output to NAME.log.
func startDaemon(ts *testscript.TestScript, neg bool, args []string) {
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

	exited := make(chan struct{})
	go func() {
		_ = cmd.Wait()
		_ = log.Close()
		close(exited)
	}()
	ts.Defer(func() {
		_ = cmd.Process.Kill()
		<-exited
	})
	ts.Setenv(args[0], strconv.Itoa(cmd.Process.Pid))

	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(5 * time.Millisecond) {
		if text := ts.ReadFile(args[0] + ".log"); strings.Contains(text, "node is serving") {
			return
		}
		select {
		case <-exited:
			ts.Fatalf("%v exited during startup: %s", args[1:], ts.ReadFile(args[0]+".log"))
		default:
		}
		if time.Now().After(deadline) {
			ts.Fatalf("%v did not start serving within 3 minutes: %s", args[1:], ts.ReadFile(args[0]+".log"))
		}
	}
}

// stopDaemon implements the script command "stops PID SIGNAL", which signals a process and waits for it to exit.
func stopDaemon(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: stops PID SIGNAL")
	}

	pid, err := strconv.Atoi(args[0])
	ts.Check(err)
	s, ok := map[string]syscall.Signal{"TERM": syscall.SIGTERM, "INT": syscall.SIGINT, "KILL": syscall.SIGKILL}[args[1]]
	if !ok {
		ts.Fatalf("unknown signal %q", args[1])
	}

	ts.Check(syscall.Kill(pid, s))
	for deadline := time.Now().Add(3 * time.Minute); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		if err := syscall.Kill(pid, 0); errors.Is(err, syscall.ESRCH) {
			return
		}
	}
	ts.Fatalf("process %d is still running 3 minutes after SIG%s", pid, args[1])
}

// configFile writes a p2pd configuration that uses free ports. It returns the file's path and the registry address.
func configFile(t *testing.T, upstream, extra string) (path, registry string) {
	t.Helper()
	var addrs [4]string
	host := loopback.Host()
	for i := range addrs {
		l, err := net.Listen("tcp", host+":0")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }()
		addrs[i] = l.Addr().String()
	}

	dir := t.TempDir()
	text := "data_dir: " + filepath.Join(dir, "data") + "\n" +
		"registry: {listen: [\"" + addrs[0] + "\"]}\n" +
		"peer: {listen: \"" + addrs[1] + "\", advertise: \"" + addrs[1] + "\"}\n" +
		"gossip: {listen: \"" + addrs[2] + "\", advertise: \"" + addrs[2] + "\"}\n" +
		"admin: {listen: \"" + addrs[3] + "\", socket: \"\"}\n" +
		"cache: {min_free: 1MiB}\n" + // the disk may be nearly full
		"upstreams: {docker.io: {url: \"" + upstream + "\"}}\n" + extra

	path = filepath.Join(dir, "p2pd.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path, addrs[0]
}
