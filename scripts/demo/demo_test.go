package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestRunRejectsInvalidArguments(t *testing.T) {
	for _, args := range [][]string{
		{"-nodes", "0"},
		{"-nodes", "65"},
		{"-rate", "fast"},
		{"-layers", "12MiB,"},
		{"-image", "library/python:3"},
		{"-hub", "-image", "registry.example.com/a/b"},
		{"-hub", "-image", "UPPER"},
		{"more"},
		{"-no-such-flag"},
		{"-nodes", "abc"},
		{"-push", "-nodes", "2"},
		{"-push", "-hub"},
		{"-fast", "-push"},
		{"-explore", "-push"},
		{"-explore", "-nodes", "2"},
		{"-push", "-image", "farm.internal/team/app:1"},
	} {
		var stderr bytes.Buffer
		code := run(t.Context(), args, io.Discard, &stderr)
		if code != exitUsage || strings.Count(stderr.String(), "\n") != 1 {
			t.Errorf("run(%q) = %d, stderr %q; want %d and a one-line error message", args, code, &stderr, exitUsage)
		}
	}
}

func TestHelpListsFlags(t *testing.T) {
	var stderr bytes.Buffer
	code := run(t.Context(), []string{"-h"}, io.Discard, &stderr)
	if code != exitOK || !strings.Contains(stderr.String(), "-rate") {
		t.Errorf("run(-h) = %d, stderr %q; want %d and a list of flags", code, &stderr, exitOK)
	}
}

func TestParseOptionsRejectsLowRates(t *testing.T) {
	for text, want := range map[string]string{
		"100":     "rate 100 is only 100 B/s; did you mean 100MB?",
		"50B":     "did you mean 50MB?",
		"900kB":   "rate 900kB is only 900.0 kB/s; the minimum is 1MB",
		"0":       "",
		"1MB":     "",
		"100MB/s": "",
		"6MiB":    "",
	} {
		_, err := parseOptions([]string{"-rate", text}, io.Discard)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("parseOptions(-rate %s) = %v; want %q", text, err, want)
		}
	}
}

func TestRunFailsEarlyOnUnwritableReport(t *testing.T) {
	var stdout, stderr bytes.Buffer
	args := []string{"-json", filepath.Join(t.TempDir(), "absent", "report.json")}
	code := run(t.Context(), args, &stdout, &stderr)
	if code != exitFailed || stdout.Len() > 0 || !strings.Contains(stderr.String(), "report.json") {
		t.Errorf("run(%q) = %d, stdout %q, stderr %q; want %d, empty stdout and an error about report.json",
			args, code, &stdout, &stderr, exitFailed)
	}
}

// The demo removes directories left by a killed run, but not directories that are in use or were kept on request.
func TestRemoveAbandonedDirectories(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	exited := exec.Command("true")
	if err := exited.Run(); err != nil {
		t.Fatal(err)
	}
	abandoned := filepath.Join(dir, fmt.Sprintf("p2p-demo-%d-1234", exited.Process.Pid))
	if err := os.MkdirAll(filepath.Join(abandoned, "host-1"), 0o700); err != nil {
		t.Fatal(err)
	}

	running, err := makeDirectory(false)
	if err != nil {
		t.Fatal(err)
	}
	kept, err := makeDirectory(true)
	if err != nil {
		t.Fatal(err)
	}

	removeAbandoned(dir)
	if _, err := os.Stat(abandoned); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("abandoned directory %s still exists; want it removed", abandoned)
	}
	for _, path := range []string{running, kept} {
		if _, err := os.Stat(path); err != nil {
			t.Errorf("removeAbandoned() removed an active or kept directory: %v", err)
		}
	}
}

func TestReportShowsNoSavingsForSingleHost(t *testing.T) {
	r := &report{
		Hosts:         make([]hostReport, 1),
		UniqueBytes:   1000,
		UpstreamBytes: 1100,
		UpstreamRatio: 1.1,
		PulledBytes:   1000,
		SavedBytes:    -100,
		hasCounters:   true,
	}

	var out bytes.Buffer
	r.print(&out)
	if text := out.String(); !strings.Contains(text, "Saved           nothing") || strings.Contains(text, "-1") {
		t.Errorf("single-host report =\n%s\nwant no savings and no negative numbers", text)
	}
}

func TestParseOptionsNormalizesImageNames(t *testing.T) {
	const digest = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
	for name, want := range map[string]string{
		"":                         "library/python:3",
		"alpine":                   "library/alpine:latest",
		"grafana/grafana:12":       "grafana/grafana:12",
		"docker.io/library/debian": "library/debian:latest",
		"ghcr.io/org/app:1":        "ghcr.io/org/app:1",
		"registry.k8s.io/etcd":     "registry.k8s.io/etcd:latest",
		"alpine@" + digest:         "library/alpine@" + digest,
	} {
		o, err := parseOptions([]string{"-hub", "-image", name}, io.Discard)
		if err != nil || o.image.String() != want {
			t.Errorf("parseOptions(-image %q) = %v, %v; want %s", name, o.image, err, want)
		}
	}
}

// The report tolerates a small amount of duplicate upstream traffic only if the nodes recorded a reason for it.
func TestReportRejectsExcessDuplicateDownloads(t *testing.T) {
	trial := map[string]int64{"trials beside a slow owner": 1}
	for _, c := range []struct {
		bytes      int64
		exceptions map[string]int64
		ok         bool
	}{{1004, nil, true}, {1040, nil, false}, {1040, trial, true}, {1110, trial, false}, {900, trial, false}} {
		r := report{
			UniqueBytes:   1000,
			UpstreamBytes: c.bytes,
			UpstreamRatio: float64(c.bytes) / 1000,
			Exceptions:    c.exceptions,
			Again:         &againReport{},
		}
		if err := r.check(); (err == nil) != c.ok {
			t.Errorf("validating a report with %d upstream bytes and duplicate reasons %v = %v; want success = %v",
				c.bytes, c.exceptions, err, c.ok)
		}
	}
}

func TestReportExplainsExtraDownloadsAndHighCPU(t *testing.T) {
	r := report{
		Hosts:         make([]hostReport, 2),
		UniqueBytes:   1000,
		UpstreamBytes: 1040,
		UpstreamRatio: 1.04,
		hasCounters:   true,
		Exceptions:    map[string]int64{"trials beside a slow owner": 1},
		CPUBusy:       0.97,
	}

	var out strings.Builder
	r.print(&out)
	for _, want := range []string{"40 B, because of trials beside a slow owner (1)", "CPU probably limited"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("report does not contain %q:\n%s", want, &out)
		}
	}
}
