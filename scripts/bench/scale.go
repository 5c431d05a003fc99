//go:build linux

package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/test/scale"
)

const (
	scaleFigure  = "scale"
	scalePackage = "github.com/pullonce/pullonce/test/scale"
	// scaleMemory is the soft memory limit for one case, in bytes.
	scaleMemory = 19 * gib
)

// scaleCases returns the cases of the scale benchmark, in the order of its table.
func (b *bench) scaleCases() []scale.Case {
	sizes := []int{32, 128, 512}
	if b.quick {
		sizes = []int{10}
	}

	var cases []scale.Case
	add := func(scenario scale.Scenario, hosts int, imageBytes, linkGbit int64) {
		cases = append(cases,
			scale.Case{Scenario: scenario, Hosts: hosts, ImageBytes: b.size(imageBytes), LinkGbit: linkGbit})
	}
	for _, scenario := range []scale.Scenario{scale.Concurrent, scale.Waves, scale.PowerLoss} {
		for _, hosts := range sizes {
			add(scenario, hosts, 16*mib, 1)
		}
		if scenario == scale.Concurrent && !b.quick {
			add(scenario, 1000, 16*mib, 1)
		}
	}
	if !b.quick {
		add(scale.Concurrent, 8, 480*mib, 1)
	}
	add(scale.Cached, 2, 480*mib, 25)
	return cases
}

// measureScale runs each case in a new process, so that a large farm's memory is released before the next case starts.
func measureScale(ctx context.Context, b *bench, r *result) error {
	if b.name != scaleFigure {
		return fmt.Errorf("-against is not supported, because the nodes are compiled into %s", scalePackage)
	}

	program := filepath.Join(b.workDir, "scale.test")
	build := exec.CommandContext(ctx, "go", "test", "-vet=off", "-ldflags=-w", "-c", "-o", program, scalePackage)
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", scalePackage, err, out)
	}

	for _, c := range b.scaleCases() {
		measured, err := b.runScaleCase(ctx, program, c)
		if err != nil {
			return fmt.Errorf("%s: %w", scaleLabel(c), err)
		}
		recordScale(r, c, measured)
	}
	return nil
}

// runScaleCase runs the test binary of package scale. It kills the process as soon as it has printed its result,
// because stopping a large farm gracefully takes minutes.
func (b *bench) runScaleCase(ctx context.Context, program string, c scale.Case) (measured scale.Result, err error) {
	encoded, err := json.Marshal(c)
	if err != nil {
		return measured, err
	}
	dir, err := os.MkdirTemp(b.workDir, "")
	if err != nil {
		return measured, err
	}
	defer func() { _ = b.remove(dir) }()

	cmd := exec.CommandContext(ctx, program, "-case", string(encoded))
	cmd.Env = append(os.Environ(), "TMPDIR="+dir, fmt.Sprint("GOMEMLIMIT=", scaleMemory))
	cmd.Stderr = b.log
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return measured, err
	}
	start := time.Now()
	if err := cmd.Start(); err != nil {
		return measured, err
	}

	output := bufio.NewReader(stdout)
	line, _ := output.ReadBytes('\n')
	if json.Unmarshal(line, &measured) != nil {
		rest, _ := io.ReadAll(output)
		_ = cmd.Wait() // the error includes the exit status
		return measured, fmt.Errorf("no result (%v)\n%s%s", cmd.ProcessState, line, rest)
	}

	_ = cmd.Process.Kill()
	_ = cmd.Wait() // reports the kill
	if usage, ok := cmd.ProcessState.SysUsage().(*syscall.Rusage); ok {
		b.logf("  %s: took %v and %s of memory", scaleLabel(c), time.Since(start).Round(time.Second),
			humanize.IBytes(uint64(usage.Maxrss)<<10))
	}
	return measured, nil
}

// scaleLabel returns the first three cells of a case's table row, joined by scaleSeparator.
func scaleLabel(c scale.Case) string {
	scenarios := map[scale.Scenario]string{
		scale.Concurrent: "Concurrent cold pull",
		scale.Waves:      "Waves of 10%",
		scale.PowerLoss:  "5% lose power",
		scale.Cached:     "Warm pull",
	}
	return strings.Join([]string{
		scenarios[c.Scenario],
		humanize.Comma(int64(c.Hosts)) + " hosts",
		fmt.Sprintf("%d MiB at %d Gbit/s", c.ImageBytes/mib, c.LinkGbit),
	}, scaleSeparator)
}

const (
	scaleSeparator = "; "
	// rowsPerScaleCase is the number of rows that recordScale adds.
	rowsPerScaleCase = 5
)

func recordScale(r *result, c scale.Case, measured scale.Result) {
	prefix := scaleLabel(c) + ": "
	r.add(prefix+"time", "s", measured.Seconds).compare("at the link limit", measured.LimitSeconds)
	r.add(prefix+"upstream download", "copies", measured.UpstreamCopies)
	r.add(prefix+"failures", "pulls", float64(measured.FailedPulls))
	r.add(prefix+"received per host", "copies", measured.ReceivedCopies)
	r.add(prefix+"busiest host's upload", "copies", measured.MaxSentCopies)
}

const scaleIntro = "The [`scale` benchmark](#simulated-large-farms) runs complete nodes in virtual time.\n" +
	"**The links are simulated, and computing takes no time.** Traffic is given in copies of the image.\n\n"

// scaleGrid returns a table with one line for each case.
func scaleGrid(rows []*row) (string, error) {
	lines := [][]string{{
		"Scenario", "Farm", "Image and links", "Time", "Relative to link limit", "Upstream copies", "Failed pulls",
		"Received per host", "Busiest host's upload",
	}}
	for group := range slices.Chunk(rows, rowsPerScaleCase) {
		label, isTime := strings.CutSuffix(group[0].What, ": time")
		if !isTime || len(group) != rowsPerScaleCase {
			return "", fmt.Errorf("unrecognized rows in the scale benchmark, starting at %q", group[0].What)
		}

		seconds := median(group[0].Pullonce)
		lines = append(lines, append(strings.Split(label, scaleSeparator),
			bold(fmt.Sprintf("%.2f s", seconds)),
			fmt.Sprintf("%.1f×", seconds/median(group[0].Compared[0].Samples)),
			fmt.Sprintf("%.2f", median(group[1].Pullonce)),
			fmt.Sprintf("%.0f", slices.Max(group[2].Pullonce)), // a median could hide a failure
			fmt.Sprintf("%.2f", median(group[3].Pullonce)),
			fmt.Sprintf("%.1f", median(group[4].Pullonce)),
		))
	}
	return markdownTable(lines), nil
}
