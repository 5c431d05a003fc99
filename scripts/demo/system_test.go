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

// small returns the flags for a farm of three nodes that pulls an image of 12 MiB.
func small(t *testing.T, more ...string) []string {
	t.Helper()
	path := systemtest.Program(t, "./cmd/p2pd")
	t.Setenv("TMPDIR", t.TempDir())
	return append([]string{"-p2pd", path, "-any-ports", "-nodes", "3", "-layers", "9MiB,2MiB,1MiB", "-rate", "12MB"},
		more...)
}

// P1.
func TestSystemAnImageCrossesTheLinkOnceForThreeHosts(t *testing.T) {
	r, stdout := reported(t, small(t))
	checkReport(t, r)
	checkShown(t, stdout, `127\.0\.0\.3 +1\d\.\d MB +\d+\.\d\d +\d+\.\d `,
		`Over the link +1\d\.\d MB, 1\.00 × the image's 1\d\.\d MB`, `Saved .*, 6[67]%`,
		`Without a farm .* s, 3\d\.\d MB over the link`, `Second pull .* \d+ B over the link`)
	nothingLeft(t)
}

// reported runs the demo, which must succeed. It returns the report and the output.
func reported(t *testing.T, args []string) (report, string) {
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

// checkShown fails the test unless the output matches the expressions in this order.
func checkShown(t *testing.T, stdout string, wants ...string) {
	t.Helper()
	rest := stdout
	for _, want := range wants {
		at := regexp.MustCompile(want).FindStringIndex(rest)
		if at == nil {
			t.Fatalf("stdout has no match of %q in its place:\n%s", want, stdout)
		}
		rest = rest[at[1]:]
	}
}

func checkReport(t *testing.T, r report) {
	t.Helper()
	const image = 12 << 20
	if !r.OK || !r.StandIn || len(r.Hosts) != 3 || r.Blobs != 4 {
		t.Errorf("report = %+v; want it to be ok, of the stand-in, with 3 hosts and 4 blobs", r)
	}
	if r.UniqueBytes < image-1<<20 || r.UniqueBytes > image+1<<20 {
		t.Errorf("unique_bytes = %d; want about %d", r.UniqueBytes, image)
	}
	if r.UpstreamBytes < r.UniqueBytes || r.UpstreamRatio >= 1.005 {
		t.Errorf("upstream_bytes = %d of %d unique, ratio %v; want all, once",
			r.UpstreamBytes, r.UniqueBytes, r.UpstreamRatio)
	}
	if r.BoundRatio == nil || *r.BoundRatio < 0.9 {
		t.Errorf("bound_ratio = %v; want one, and no pull can be faster than the link", r.BoundRatio)
	}
	var fromUpstream int64
	for _, h := range r.Hosts {
		if h.Bytes != r.UniqueBytes || h.Seconds <= 0 || h.Seconds > r.Seconds {
			t.Errorf("host = %+v; want %d bytes in at most %v s", h, r.UniqueBytes, r.Seconds)
		}
		if given := h.From.Upstream + h.From.Peers + h.From.Disk; given < r.UniqueBytes-1<<20 {
			t.Errorf("host = %+v; want its sources to come to about %d", h, r.UniqueBytes)
		}
		fromUpstream += h.UpstreamBytes
	}
	if fromUpstream < r.UniqueBytes || fromUpstream > r.UniqueBytes+r.UniqueBytes/100 {
		t.Errorf("nodes have counted %d bytes from the upstream; want about %d", fromUpstream, r.UniqueBytes)
	}
	if r.Again == nil || r.Again.UpstreamBytes > r.UniqueBytes/100 || r.Again.DiskBytes < 3*(r.UniqueBytes-1<<20) {
		t.Errorf("again = %+v; want all from disk", r.Again)
	}
}

// nothingLeft fails the test when the demo has left files in the temporary directory.
func nothingLeft(t *testing.T) {
	t.Helper()
	left, err := os.ReadDir(os.Getenv("TMPDIR"))
	if err != nil {
		t.Fatal(err)
	}
	for _, entry := range left {
		t.Errorf("%s is left behind", entry.Name())
	}
}

func TestSystemADemoThatIsStoppedLeavesNothingBehind(t *testing.T) {
	// Ten seconds and more at that rate; it is stopped once the pull is on.
	stoppedAt(t, "over the link", small(t, "-rate", "1MB", "-one-address"))
}

func TestSystemADemoThatIsStoppedAfterTheLossOfANodeLeavesNothingBehind(t *testing.T) {
	stoppedAt(t, "Killed node 127.0.0.1", small(t, "-push"))
}

// stoppedAt cancels the demo when its output contains words.
func stoppedAt(t *testing.T, words string, args []string) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	read, write := io.Pipe()
	var shown bytes.Buffer
	done := make(chan struct{})
	go func() {
		defer close(done)
		text := make([]byte, 4096)
		for {
			n, err := read.Read(text)
			shown.Write(text[:n])
			if strings.Contains(string(text[:n]), words) {
				stop()
			}
			if err != nil {
				return
			}
		}
	}()
	var stderr bytes.Buffer
	code := run(ctx, args, write, &stderr) // fails differently when a node has to be killed
	_ = write.Close()
	<-done
	if !regexp.MustCompile("Stopping [23] nodes …").MatchString(shown.String()) {
		t.Errorf("stdout does not say that the nodes are being stopped:\n%s", &shown)
	}
	if code != exitFailed || !strings.Contains(stderr.String(), "interrupted before completion") {
		t.Errorf("run when stopped = %d, %q; want %d and that it was stopped", code, &stderr, exitFailed)
	}
	nothingLeft(t)
}

func TestSystemTheErrorOfANodeThatDoesNotStartHasItsLog(t *testing.T) {
	script := filepath.Join(t.TempDir(), "p2pd")
	if err := os.WriteFile(script, []byte("#!/bin/sh\necho out of luck >&2\nexit 7\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	args := append(small(t), "-p2pd", script)
	var stdout, stderr bytes.Buffer
	code := run(t.Context(), args, &stdout, &stderr)
	if text := stderr.String(); code != exitFailed ||
		!strings.Contains(text, "exit status 7") || !strings.Contains(text, "out of luck") {
		t.Errorf("run = %d, %q; want %d, the exit status and the log", code, text, exitFailed)
	}
	nothingLeft(t)
}

// P5.
func TestSystemAPushedImageIsThereForAllWhenItsHostIsLost(t *testing.T) {
	r, stdout := reported(t, small(t, "-push", "-nodes", "4"))
	checkPush(t, r)
	checkShown(t, stdout, `Upstream: none\.`, `catalog is ready, with leader 127\.0\.0\.\d and \d voters`,
		`Pushing farm\.internal/team/app:1 to 127\.0\.0\.1`, `host  hosted blobs  hosted bytes  below copies`,
		`acknowledged when 3 hosts had each blob on disk`,
		`Copies +\d+ copies of 5 blobs, .* 0 blobs have fewer than 3`,
		`on all hosts concurrently`, `127\.0\.0\.4 +1\d\.\d MB .* 0 B `, `Over the link +0 B`,
		`Killed node 127\.0\.0\.1, .* The catalog leader is 127\.0\.0\.[234] `,
		`127\.0\.0\.5 joined with an empty cache`, `127\.0\.0\.5 +1\d\.\d MB .* 0 B `,
		`Moved +farm\.internal/team/app:1 .* on 127\.0\.0\.2`, `4 of 4 hosts returned the new digest`,
		`Upstream +0 B`)
	nothingLeft(t)
}

func checkPush(t *testing.T, r report) {
	t.Helper()
	if !r.OK || r.StandIn || r.UpstreamBytes != 0 || len(r.Hosts) != 4 || r.Again != nil || r.BoundRatio != nil {
		t.Errorf("report = %+v; want it to be ok, of 4 hosts, and nothing of an upstream", r)
	}
	for _, h := range r.Hosts {
		if h.Bytes != r.UniqueBytes || h.From.Upstream != 0 || h.UpstreamBytes != 0 {
			t.Errorf("host = %+v; want %d bytes and none from an upstream", h, r.UniqueBytes)
		}
	}
	p := r.Push
	if p == nil || p.Lost == nil || p.Lost.By == nil || p.Moved == nil {
		t.Fatalf("push = %+v; want all of it", p)
	}
	have, _ := p.sum()
	if p.Host != r.Hosts[0].Host ||
		p.Bytes != r.UniqueBytes || p.Copies != 3 || p.UnderreplicatedBlobs != 0 || p.Blobs != 5 || have < 3*5 {
		t.Errorf("push = %+v; want 5 blobs of %d bytes, 3 copies of each", p, r.UniqueBytes)
	}
	if p.Catalog.Voters < 3 || p.Lost.Host != p.Host || p.Lost.Catalog.Leader == p.Host {
		t.Errorf("lost = %+v, catalog %+v; want %s, and another leader than it", p.Lost, p.Catalog, p.Host)
	}
	// The farm may have sent replicas to the new host's disk before the pull.
	if by := p.Lost.By; by.Bytes != r.UniqueBytes || by.From.Upstream != 0 || by.From.Peers+by.From.Disk == 0 {
		t.Errorf("new host = %+v; want %d bytes, from peers or their replicas", by, r.UniqueBytes)
	}
	if p.Moved.Hosts != 4 || p.Moved.Digest == "" {
		t.Errorf("moved = %+v; want 4 hosts that say so", p.Moved)
	}
}

func TestSystemAPushThatIsRefusedEndsTheDemoInFailure(t *testing.T) {
	path := systemtest.Program(t, "./cmd/p2pd")
	args := small(t, "-push")
	script := filepath.Join(t.TempDir(), "p2pd")
	text := fmt.Sprintf("#!/bin/sh\nP2PD_HOSTED_PREFIX=other.internal exec %q \"$@\"\n", path)
	if err := os.WriteFile(script, []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}
	var stdout, stderr bytes.Buffer
	code := run(t.Context(), append(args, "-p2pd", script), &stdout, &stderr)
	if text := stderr.String(); code != exitFailed || !strings.Contains(text, "push to host 127.0.0.1") {
		t.Errorf("run = %d, %q; want %d and what was refused", code, text, exitFailed)
	}
	nothingLeft(t)
}

func TestSystemTheDemoOfFastStartNamesWhatTheMachineLacks(t *testing.T) {
	args := small(t, "-fast")
	t.Setenv("PATH", t.TempDir())
	var stderr bytes.Buffer
	code := run(t.Context(), args, io.Discard, &stderr)
	if want := "\n  - no Docker with the containerd image store"; code != exitFailed ||
		!strings.Contains(stderr.String(), want) {
		t.Errorf("run(-fast) without programs = %d, %q; want %d and %q", code, &stderr, exitFailed, want)
	}
	nothingLeft(t)
}
