//go:build linux

package main

import (
	"bytes"
	"io"
	"strings"
	"testing"
)

func TestOnlyFlagSelectsBenchmarks(t *testing.T) {
	o, err := parseOptions([]string{"-only", "idle, rollout"}, io.Discard)
	if got := o.chosen(); err != nil || len(got) != 2 || got[0].name != "rollout" || got[1].name != "idle" {
		t.Errorf("benchmarks selected by -only = %v, %v; want rollout and idle", got, err)
	}
	if got, want := len(options{}.chosen()), len(figures())-4; got != want {
		t.Errorf("%d benchmarks were selected without -only; want %d, all except the scale benchmarks", got, want)
	}
	for _, benchmark := range (options{}).chosen() {
		if strings.HasPrefix(benchmark.name, "scale") {
			t.Errorf("%s was selected without -only; want it excluded", benchmark.name)
		}
	}
}

func TestRunRejectsInvalidArguments(t *testing.T) {
	for _, args := range [][]string{{"-only", "nosuch"}, {"-runs", "0"}, {"stray"}, {"-nosuch"}} {
		var stderr bytes.Buffer
		if code := run(t.Context(), args, io.Discard, &stderr); code != exitUsage || stderr.Len() == 0 {
			t.Errorf("run(%q) = %d, stderr %q; want %d and an error message", args, code, stderr.String(), exitUsage)
		}
	}
}

func TestListFlagPrintsEachBenchmarkOnce(t *testing.T) {
	var out bytes.Buffer
	if code := run(t.Context(), []string{"-list"}, &out, io.Discard); code != exitOK {
		t.Fatalf("run(-list) = %d; want %d", code, exitOK)
	}

	for _, f := range figures() {
		if n := strings.Count("\n"+out.String(), "\n"+f.name+" "); n != 1 {
			t.Errorf("%s is listed %d times; want once", f.name, n)
		}
	}
}
