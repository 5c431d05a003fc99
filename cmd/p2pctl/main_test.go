package main

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/pullonce/pullonce/internal/support/version"
	"github.com/pullonce/pullonce/test/golden"
	"github.com/pullonce/pullonce/test/testsize"
)

func TestMain(m *testing.M) {
	// The tests create unix sockets in temporary directories, and socket paths are limited to 108 bytes. TMPDIR can be
	// too long, so set GOTMPDIR, which takes precedence in both testscript and t.TempDir.
	_ = os.Setenv("GOTMPDIR", "/tmp")
	testscript.Main(m, map[string]func(){
		"p2pctl": func() { os.Exit(run(context.Background(), os.Args[1:], os.Stdout, os.Stderr)) },
	})
}

func TestScripts(t *testing.T) {
	testsize.SkipIfShort(t)
	runScripts(t, "testdata")
}

func runScripts(t *testing.T, dir string) {
	t.Helper()
	testscript.Run(t, testscript.Params{
		Dir:                 dir,
		RequireExplicitExec: true,
		// The -update flag overwrites the expected output in testdata with the actual output.
		UpdateScripts: golden.Updating(),
		Setup: func(env *testscript.Env) error {
			env.Setenv("GO_VERSION", runtime.Version())
			env.Setenv("P2PCTL_VERSION", version.String())
			env.Setenv(addressEnv, "unix://"+filepath.Join(env.WorkDir, "p2pd.sock"))
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"answers": serveFiles,
			"node":    startNode,
			"exits":   exits,
		},
		Condition: func(cond string) (bool, error) {
			_, err := os.Stat(defaultSockets[0])
			return cond == "installed" && err == nil, nil
		},
	})
}

func TestCommandsTimeOutOnUnresponsiveNode(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket) // connections succeed but never receive a response
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	for _, command := range []string{
		"status", "rollback a:1", "pin a:1", "unpin a:1", "image ls", "image prune", "node drain", "node ls",
		"user rm a", "token create",
		"catalog restore", "catalog backup " + socket + ".backup",
	} {
		var stderr strings.Builder
		code := run(t.Context(), strings.Fields(command+" --timeout 50ms --socket "+socket), io.Discard, &stderr)
		if code != exitFailed || !strings.Contains(stderr.String(), "timed out after 50ms") {
			t.Errorf("p2pctl %s exited with code %d and printed %q; want code 1 and a timeout error",
				command, code, &stderr)
		}
	}
}

// serveFiles implements the script command "answers DIR SOCKET", which serves canned responses on a unix socket until
// the script finishes. A request for /v1/NAME receives DIR/NAME.json or, if that file does not exist, status 500 and
// DIR/error.json.
func serveFiles(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: answers DIR SOCKET")
	}

	dir, socket := ts.MkAbs(args[0]), ts.MkAbs(args[1])
	ts.Check(os.MkdirAll(filepath.Dir(socket), 0o755))
	listener, err := net.Listen("unix", socket)
	ts.Check(err)

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := os.ReadFile(filepath.Join(dir, strings.TrimPrefix(r.URL.Path, "/v1/")+".json"))
		if err != nil {
			w.WriteHeader(http.StatusInternalServerError)
			body, _ = os.ReadFile(filepath.Join(dir, "error.json"))
		}
		_, _ = w.Write(body)
	})}
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(listener)
	}()

	ts.Defer(func() {
		_ = server.Close()
		<-served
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
