//go:build system

package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/loopback"
	"github.com/pullonce/pullonce/test/procfarm"
)

// TestSystemFarmScripts runs the scripts in testdata/farm against real p2pd processes. Each script gets its own
// loopback address in $HOST.
func TestSystemFarmScripts(t *testing.T) {
	programs := t.TempDir()
	if _, err := procfarm.Build(t.Context(), programs); err != nil {
		t.Fatal(err)
	}

	testscript.Run(t, testscript.Params{
		Dir:                 "testdata/farm",
		RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			env.Setenv("HOST", loopback.Host())
			env.Setenv("PATH", programs+string(filepath.ListSeparator)+env.Getenv("PATH"))
			env.Setenv("HOME", env.WorkDir)
			env.Setenv("P2PD_CACHE_MIN_FREE", "1MiB") // the disk may be nearly full
			env.Setenv("P2PD_HOSTED_MIN_FREE", "1MiB")
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"exits":      exits,
			"until":      until,
			"capture":    capture,
			"push":       push,
			"get":        get,
			"pull":       pullLatest,
			"documented": documented,
		},
	})
}

// until implements the script command "until REGEXP COMMAND...", which repeats a command until its output matches.
func until(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: until REGEXP COMMAND...")
	}
	want, err := regexp.Compile("(?m)" + args[0])
	ts.Check(err)

	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		_ = ts.Exec(args[1], args[2:]...) // the exit code does not matter
		output := ts.ReadFile("stdout") + ts.ReadFile("stderr")
		if want.MatchString(output) {
			return
		}
		if time.Now().After(deadline) {
			ts.Fatalf("timed out waiting for command %v to print a match for %q; last output:\n%s",
				args[1:], args[0], output)
		}
	}
}

// capture implements the script command "capture NAME REGEXP". It matches REGEXP against the previous command's stdout
// and stores the captured group in the variable NAME.
func capture(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: capture NAME REGEXP")
	}

	match := regexp.MustCompile("(?m)" + args[1]).FindStringSubmatch(ts.ReadFile("stdout"))
	if len(match) != 2 {
		ts.Fatalf("pattern %q captured nothing in the previous command's output:\n%s", args[1], ts.ReadFile("stdout"))
	}
	ts.Setenv(args[0], match[1])
}

// push implements the script command "push URL REPOSITORY [VERSION]", which pushes a small image with the tag "latest".
// VERSION is a single character that seeds the image's content.
func push(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: push URL REPOSITORY [VERSION]")
	}
	image, err := images.Random(ts.MkAbs("image"), uint64(append(args, "1")[2][0]), 4<<10)
	ts.Check(err)

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	ts.Check(images.Push(ctx, image, args[0], args[1], "latest", images.Auth{}))
}

// get implements the script command "get STATUS URL", which sends a GET request and checks the response status.
func get(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: get STATUS URL")
	}

	response, err := http.Get(args[1])
	ts.Check(err)
	_ = response.Body.Close()
	if got := fmt.Sprint(response.StatusCode); got != args[0] {
		ts.Fatalf("GET %s = %s; want %s", args[1], got, args[0])
	}
}

// pullLatest implements the script command "pull URL", which downloads the manifest and blobs of the "latest" tag from
// the repository at URL.
func pullLatest(ts *testscript.TestScript, _ bool, args []string) {
	read := func(path string) string {
		response, err := http.Get(args[0] + path)
		ts.Check(err)
		defer func() { _ = response.Body.Close() }()
		body, err := io.ReadAll(response.Body)
		ts.Check(err)
		return string(body)
	}

	for _, d := range regexp.MustCompile(`sha256:\w+`).FindAllString(read("/manifests/latest"), -1) {
		read("/blobs/" + d)
	}
}

// documented implements the script command "documented SECTION...", which runs the commands in a section of
// docs/commands.md. It accepts exit code 3 (degraded), because a farm can appear degraded on a busy machine.
func documented(ts *testscript.TestScript, _ bool, args []string) {
	ts.Check(ts.Exec("sh", "-ec", `p2pctl() { command p2pctl "$@" || test $? = 3; }`+
		"\n"+cmp.Or(documentedCommands(strings.Join(args, " ")), "false")))
}
