//go:build system

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// smallFarmArgs returns the flags for a farm of three nodes that pulls an image of 12 MiB.
func smallFarmArgs(t *testing.T, more ...string) []string {
	t.Helper()
	path := systemtest.Program(t, "./cmd/p2pd")
	t.Setenv("TMPDIR", t.TempDir())
	return append([]string{"-p2pd", path, "-any-ports", "-nodes", "3", "-layers", "9MiB,2MiB,1MiB", "-rate", "12MB"},
		more...)
}

// When three hosts pull the same image, the farm downloads it from the upstream only once (P1).
func TestSystemDemoDownloadsImageOnce(t *testing.T) {
	r, stdout := runDemo(t, smallFarmArgs(t))
	checkReport(t, r)
	checkOutput(t, stdout, `127\.0\.0\.3 +1\d\.\d MB +\d+\.\d\d +\d+\.\d `,
		`Over the link +1\d\.\d MB, 1\.00 × the image's 1\d\.\d MB`, `Saved .*, 6[67]%`,
		`Without a farm .* s, 3\d\.\d MB over the link`, `Second pull .* \d+ B over the link`)
	checkTempDirEmpty(t)
}

// runDemo runs the demo, which must succeed. It returns the report and the output.
func runDemo(t *testing.T, args []string) (report, string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "report.json")
	args = append(args, "-json", file)
	var stdout, stderr bytes.Buffer
	if code := run(t.Context(), args, &stdout, &stderr); code != exitOK {
		t.Fatalf("run(%q) = %d; want %d; stdout:\n%s\nstderr:\n%s", args, code, exitOK, &stdout, &stderr)
	}

	raw, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var r report
	if err := json.Unmarshal(raw, &r); err != nil {
		t.Fatal(err)
	}
	return r, stdout.String()
}

// checkOutput fails the test unless stdout matches the regular expressions in the given order.
func checkOutput(t *testing.T, stdout string, wants ...string) {
	t.Helper()
	rest := stdout
	for _, want := range wants {
		at := regexp.MustCompile(want).FindStringIndex(rest)
		if at == nil {
			t.Fatalf("stdout does not match %q in the expected order:\n%s", want, stdout)
		}
		rest = rest[at[1]:]
	}
}

func checkReport(t *testing.T, r report) {
	t.Helper()
	const image = 12 << 20
	if !r.OK || !r.StandIn || len(r.Hosts) != 3 || r.Blobs != 4 {
		t.Errorf("report = %+v; want a successful run against the mock registry with 3 hosts and 4 blobs", r)
	}
	if r.UniqueBytes < image-1<<20 || r.UniqueBytes > image+1<<20 {
		t.Errorf("reported image size = %d bytes; want about %d", r.UniqueBytes, image)
	}
	if r.UpstreamBytes < r.UniqueBytes || r.UpstreamRatio >= 1.005 {
		t.Errorf("upstream sent %d bytes for a %d-byte image (ratio %v); want a ratio in [1, 1.005)",
			r.UpstreamBytes, r.UniqueBytes, r.UpstreamRatio)
	}
	// A pull cannot be faster than the upstream link allows.
	if r.BoundRatio == nil || *r.BoundRatio < 0.9 {
		t.Errorf("ratio of the pull time to its theoretical minimum = %v; want at least 0.9", r.BoundRatio)
	}

	var fromUpstream int64
	for _, h := range r.Hosts {
		if h.Bytes != r.UniqueBytes || h.Seconds <= 0 || h.Seconds > r.Seconds {
			t.Errorf("host report = %+v; want %d bytes pulled in at most %v s", h, r.UniqueBytes, r.Seconds)
		}
		if total := h.From.Upstream + h.From.Peers + h.From.Disk; total < r.UniqueBytes-1<<20 {
			t.Errorf("host report = %+v; want about %d bytes from all sources combined", h, r.UniqueBytes)
		}
		fromUpstream += h.UpstreamBytes
	}
	if fromUpstream < r.UniqueBytes || fromUpstream > r.UniqueBytes+r.UniqueBytes/100 {
		t.Errorf("nodes reported %d bytes from the upstream; want about %d", fromUpstream, r.UniqueBytes)
	}

	if r.Again == nil || r.Again.UpstreamBytes > r.UniqueBytes/100 || r.Again.DiskBytes < 3*(r.UniqueBytes-1<<20) {
		t.Errorf("second pull = %+v; want it to be served from disk", r.Again)
	}
}

// checkTempDirEmpty fails the test when the demo has left files in the temporary directory.
func checkTempDirEmpty(t *testing.T) {
	t.Helper()
	left, err := os.ReadDir(os.Getenv("TMPDIR"))
	if err != nil {
		t.Fatal(err)
	}
	for _, entry := range left {
		t.Errorf("demo left %s in the temporary directory; want it removed", entry.Name())
	}
}

func TestSystemInterruptCleansUpDuringPull(t *testing.T) {
	// At 1 MB/s, the pull takes more than ten seconds, which leaves enough time to interrupt it.
	interruptAt(t, "over the link", smallFarmArgs(t, "-rate", "1MB", "-one-address"))
}

func TestSystemInterruptCleansUpAfterNodeLoss(t *testing.T) {
	interruptAt(t, "Killed node 127.0.0.1", smallFarmArgs(t, "-push"))
}

// interruptAt runs the demo, interrupts it when it prints marker, and checks that it shuts down cleanly.
func interruptAt(t *testing.T, marker string, args []string) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	read, write := io.Pipe()
	var stdout bytes.Buffer
	done := make(chan struct{})
	go func() {
		defer close(done)
		text := make([]byte, 4096)
		for {
			n, err := read.Read(text)
			stdout.Write(text[:n])
			if strings.Contains(string(text[:n]), marker) {
				stop()
			}
			if err != nil {
				return
			}
		}
	}()

	var stderr bytes.Buffer
	code := run(ctx, args, write, &stderr) // the stderr check below fails unless all nodes stop gracefully
	_ = write.Close()
	<-done

	if !regexp.MustCompile("Stopping [23] nodes …").MatchString(stdout.String()) {
		t.Errorf("stdout does not report that the nodes are stopping:\n%s", &stdout)
	}
	if code != exitFailed || !strings.Contains(stderr.String(), "interrupted before completion") {
		t.Errorf("interrupted demo exited with code %d and stderr %q; want code %d and an interruption message",
			code, &stderr, exitFailed)
	}
	checkTempDirEmpty(t)
}

func TestSystemNodeStartupErrorIncludesLog(t *testing.T) {
	script := filepath.Join(t.TempDir(), "p2pd")
	if err := os.WriteFile(script, []byte("#!/bin/sh\necho out of luck >&2\nexit 7\n"), 0o755); err != nil {
		t.Fatal(err)
	}

	args := append(smallFarmArgs(t), "-p2pd", script)
	var stdout, stderr bytes.Buffer
	code := run(t.Context(), args, &stdout, &stderr)
	text := stderr.String()
	if code != exitFailed || !strings.Contains(text, "exit status 7") || !strings.Contains(text, "out of luck") {
		t.Errorf("demo exited with code %d and stderr %q; want code %d and the failed node's exit status and log",
			code, text, exitFailed)
	}
	checkTempDirEmpty(t)
}

// A pushed image remains available after the host that received the push fails (P5).
func TestSystemPushedImageSurvivesHostLoss(t *testing.T) {
	r, stdout := runDemo(t, smallFarmArgs(t, "-push", "-nodes", "4"))
	checkPush(t, r)
	checkOutput(t, stdout, `Upstream: none\.`, `catalog is ready, with leader 127\.0\.0\.\d and \d voters`,
		`Pushing farm\.internal/team/app:1 to 127\.0\.0\.1`, `host  hosted blobs  hosted bytes  below copies`,
		`acknowledged when 3 hosts had each blob on disk`,
		`Copies +\d+ copies of 5 blobs, .* 0 blobs have fewer than 3`,
		`on all hosts concurrently`, `127\.0\.0\.4 +1\d\.\d MB .* 0 B `, `Over the link +0 B`,
		`Killed node 127\.0\.0\.1, .* The catalog leader is 127\.0\.0\.[234] `,
		`127\.0\.0\.5 joined with an empty cache`, `127\.0\.0\.5 +1\d\.\d MB .* 0 B `,
		`Moved +farm\.internal/team/app:1 .* on 127\.0\.0\.2`, `4 of 4 hosts returned the new digest`,
		`Upstream +0 B`)
	checkTempDirEmpty(t)
}

func checkPush(t *testing.T, r report) {
	t.Helper()
	if !r.OK || r.StandIn || r.UpstreamBytes != 0 || len(r.Hosts) != 4 || r.Again != nil || r.BoundRatio != nil {
		t.Errorf("report = %+v; want a successful run with 4 hosts and no upstream traffic", r)
	}
	for _, h := range r.Hosts {
		if h.Bytes != r.UniqueBytes || h.From.Upstream != 0 || h.UpstreamBytes != 0 {
			t.Errorf("host report = %+v; want %d bytes pulled, none of them from an upstream", h, r.UniqueBytes)
		}
	}

	p := r.Push
	if p == nil || p.Lost == nil || p.Lost.By == nil || p.Moved == nil {
		t.Fatalf("push report = %+v; want results for the host failure, the new host's pull and the tag update", p)
	}
	have, _ := p.sum()
	if p.Host != r.Hosts[0].Host ||
		p.Bytes != r.UniqueBytes || p.Copies != 3 || p.UnderreplicatedBlobs != 0 || p.Blobs != 5 || have < 3*5 {
		t.Errorf("push report = %+v; want 5 blobs totalling %d bytes, with 3 copies of each", p, r.UniqueBytes)
	}

	if p.Catalog.Voters < 3 || p.Lost.Host != p.Host || p.Lost.Catalog.Leader == p.Host {
		t.Errorf("host failure report = %+v, initial catalog = %+v; want %s lost, another leader and 3 or more voters",
			p.Lost, p.Catalog, p.Host)
	}
	// The farm may have sent replicas to the new host's disk before the pull.
	if by := p.Lost.By; by.Bytes != r.UniqueBytes || by.From.Upstream != 0 || by.From.Peers+by.From.Disk == 0 {
		t.Errorf("report for the new host = %+v; want %d bytes from peers or local replicas", by, r.UniqueBytes)
	}
	if p.Moved.Hosts != 4 || p.Moved.Digest == "" {
		t.Errorf("tag update report = %+v; want 4 hosts to return the new digest", p.Moved)
	}
}

func TestSystemDemoFailsOnRejectedPush(t *testing.T) {
	path := systemtest.Program(t, "./cmd/p2pd")
	args := smallFarmArgs(t, "-push")
	script := filepath.Join(t.TempDir(), "p2pd")
	text := fmt.Sprintf("#!/bin/sh\nP2PD_HOSTED_PREFIX=other.internal exec %q \"$@\"\n", path)
	if err := os.WriteFile(script, []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}

	var stdout, stderr bytes.Buffer
	code := run(t.Context(), append(args, "-p2pd", script), &stdout, &stderr)
	if text := stderr.String(); code != exitFailed || !strings.Contains(text, "push to host 127.0.0.1") {
		t.Errorf("demo exited with code %d and stderr %q; want code %d and an error about the rejected push",
			code, text, exitFailed)
	}
	checkTempDirEmpty(t)
}

func TestSystemFastStartListsMissingPrerequisites(t *testing.T) {
	args := smallFarmArgs(t, "-fast")
	t.Setenv("PATH", t.TempDir())

	var stderr bytes.Buffer
	code := run(t.Context(), args, io.Discard, &stderr)
	want := "\n  - no Docker with the containerd image store"
	if code != exitFailed || !strings.Contains(stderr.String(), want) {
		t.Errorf("demo -fast with no programs in PATH exited with code %d and stderr %q; want code %d and %q",
			code, &stderr, exitFailed, want)
	}
	checkTempDirEmpty(t)
}
