//go:build linux

package main

import (
	"bytes"
	"io"
	"strings"
	"testing"
)

func TestFiguresAreChosenByName(t *testing.T) {
	o, err := parseOptions([]string{"-only", "idle, rollout"}, io.Discard)
	if got := o.chosen(); err != nil || len(got) != 2 || got[0].name != "rollout" || got[1].name != "idle" {
		t.Errorf("-only chooses %v, %v; want rollout and idle", got, err)
	}
	if got, want := len(options{}.chosen()), len(figures()); got != want {
		t.Errorf("without -only, %d figures are chosen; want all %d", got, want)
	}
}

func TestWrongUsageIsSaid(t *testing.T) {
	for _, args := range [][]string{{"-only", "nosuch"}, {"-runs", "0"}, {"stray"}, {"-nosuch"}} {
		var stderr bytes.Buffer
		if code := run(t.Context(), args, io.Discard, &stderr); code != exitUsage || stderr.Len() == 0 {
			t.Errorf("bench %v: exit code %d, stderr %q; want %d and a reason", args, code, stderr.String(), exitUsage)
		}
	}
}

func TestAllFiguresAreListedOnce(t *testing.T) {
	var out bytes.Buffer
	if code := run(t.Context(), []string{"-list"}, &out, io.Discard); code != exitOK {
		t.Fatalf("exit code %d", code)
	}
	for _, f := range figures() {
		if n := strings.Count("\n"+out.String(), "\n"+f.name+" "); n != 1 {
			t.Errorf("%s is listed %d times; want once", f.name, n)
		}
	}
}
