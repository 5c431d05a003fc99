package main

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/p2psim/sim"
)

func TestRunPrintsTableOrJSON(t *testing.T) {
	var stdout, stderr bytes.Buffer
	args := []string{
		"--hosts", "4", "--size", "64MiB", "--host-rate", "1gbit", "--upstream-rate", "500mbit", "--runs", "2",
	}

	if code := run(args, &stdout, &stderr); code != 0 {
		t.Fatalf("p2psim exited with code %d; want 0; stderr: %s", code, &stderr)
	}
	lines := strings.Split(strings.TrimSpace(stdout.String()), "\n")
	if len(lines) != 3 || !strings.HasPrefix(lines[0], "HOSTS") || !strings.HasPrefix(lines[1], "4 ") {
		t.Errorf("p2psim printed:\n%s\nwant a header and two rows", &stdout)
	}

	runJSON := func(flags ...string) (results [2]sim.Result) {
		stdout.Reset()
		if code := run(append(args, flags...), &stdout, &stderr); code != 0 {
			t.Fatalf("run() with %q = %d; want 0; stderr: %s", flags, code, &stderr)
		}

		decoder := json.NewDecoder(&stdout)
		for i := range results {
			r := &results[i]
			if err := decoder.Decode(r); err != nil || r.Hosts != 4 || r.Mean < 1 {
				t.Errorf("JSON result %d = %+v, %v; want Hosts = 4 and Mean >= 1", i, r, err)
			}
		}
		return results
	}
	if got := runJSON("-o", "json", "--kill", "peer@50%"); got == runJSON("-o", "json") {
		t.Errorf("results with and without --kill = %+v; want them to differ", got)
	}
}

func TestRunRejectsInvalidArguments(t *testing.T) {
	for _, args := range [][]string{
		{"--hosts", "0"},
		{"--host-rate", "fast"},
		{"--kill", "everyone@50%"},
		{"--size", "many"},
		{"-o", "xml"},
		{"--runs", "0"},
		{"more"},
	} {
		var stdout, stderr bytes.Buffer
		if code := run(args, &stdout, &stderr); code != 2 || stderr.Len() == 0 || stdout.Len() != 0 {
			t.Errorf("p2psim %q exited with code %d, stdout %q, stderr %q; want code 2 and output only on stderr",
				args, code, &stdout, &stderr)
		}
	}
}
