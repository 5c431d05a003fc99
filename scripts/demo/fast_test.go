package main

import (
	"bytes"
	"io"
	"strings"
	"testing"
)

func TestTheDemoOfFastStartNamesWhatTheMachineLacks(t *testing.T) {
	args := small(t, "-fast")
	t.Setenv("PATH", t.TempDir())
	var stderr bytes.Buffer
	code := run(t.Context(), args, io.Discard, &stderr)
	if want := "\n  - no Docker with the containerd image store"; code != exitFailed || !strings.Contains(stderr.String(), want) {
		t.Errorf("run(-fast) without programs = %d, %q; want %d and %q", code, &stderr, exitFailed, want)
	}
	nothingLeft(t)
}
