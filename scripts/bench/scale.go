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
	scaleFigure = "scale"
	wavesFigure = "scale-waves"
	powerFigure = "scale-power"

	scalePackage = "github.com/pullonce/pullonce/test/scale"
	// scaleMemory is the soft memory limit for one case, in bytes.
	scaleMemory = 19 * gib
)

// scaleCases returns the cases of the current benchmark, in the order of its table. It returns nil for a run with
// -against, whose name has a suffix.
func (b *bench) scaleCases() (cases []scale.Case) {
	add := func(scenario scale.Scenario, imageBytes, linkGbit int64, sizes ...int) {
		if b.quick {
			sizes = []int{min(sizes[0], 10)}
		}
		for _, hosts := range sizes {
			cases = append(cases,
				scale.Case{Scenario: scenario, Hosts: hosts, ImageBytes: b.size(imageBytes), LinkGbit: linkGbit})
		}
	}

	switch b.name {
	case scaleFigure:
		add(scale.Concurrent, 16*mib, 1, 32, 128, 512, 1000)
		if !b.quick {
			add(scale.Concurrent, 480*mib, 1, 8)
		}
		add(scale.Cached, 480*mib, 25, 2)
	case wavesFigure:
		add(scale.Waves, 16*mib, 1, 32, 128)
	case powerFigure:
		add(scale.PowerLoss, 16*mib, 1, 32, 128)
	}
	return cases
}

// measureScale runs each case in a new process, so that a large farm's memory is released before the next case starts.
func measureScale(ctx context.Context, b *bench, r *result) error {
	cases := b.scaleCases()
	program, err := b.buildScale(ctx, cases != nil)
	if err != nil {
		return err
	}

	for _, c := range cases {
		var measured scale.Result
		if err := b.runScaleCase(ctx, program, "-case", scaleLabel(c), c, &measured); err != nil {
			return fmt.Errorf("%s: %w", scaleLabel(c), err)
		}
		recordScale(r, c, measured)
	}
	return nil
}

// buildScale builds the test binary of package scale, and returns its path. isCurrent is false for a run with -against.
func (b *bench) buildScale(ctx context.Context, isCurrent bool) (string, error) {
	if !isCurrent {
		return "", fmt.Errorf("-against is not supported, because the nodes are compiled into %s", scalePackage)
	}

	program := filepath.Join(b.workDir, "scale.test")
	build := exec.CommandContext(ctx, "go", "test", "-vet=off", "-ldflags=-w", "-c", "-o", program, scalePackage)
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", scalePackage, err, out)
	}
	return program, nil
}

// runScaleCase passes the case c to the test binary of package scale in the given flag, and decodes its result into
// measured. It then kills the process, because stopping a large farm gracefully takes minutes.
func (b *bench) runScaleCase(ctx context.Context, program, flag, label string, c, measured any) error {
	encoded, err := json.Marshal(c)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(b.workDir, "")
	if err != nil {
		return err
	}
	defer func() { _ = b.remove(dir) }()

	cmd := exec.CommandContext(ctx, program, flag, string(encoded))
	cmd.Env = append(os.Environ(), "TMPDIR="+dir, fmt.Sprint("GOMEMLIMIT=", scaleMemory))
	cmd.Stderr = b.log
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	start := time.Now()
	if err := cmd.Start(); err != nil {
		return err
	}

	output := bufio.NewReader(stdout)
	line, _ := output.ReadBytes('\n')
	if json.Unmarshal(line, measured) != nil {
		rest, _ := io.ReadAll(output)
		_ = cmd.Wait() // the error includes the exit status
		return fmt.Errorf("no result (%v)\n%s%s", cmd.ProcessState, line, rest)
	}

	_ = cmd.Process.Kill()
	_ = cmd.Wait() // reports the kill
	if usage, ok := cmd.ProcessState.SysUsage().(*syscall.Rusage); ok {
		b.logf("  %s: took %v and %s of memory", label, time.Since(start).Round(time.Second),
			humanize.IBytes(uint64(usage.Maxrss)<<10))
	}
	return nil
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

const scaleSeparator = "; "

// A scaleColumn is a measurement that the table shows after the time.
type scaleColumn struct {
	title, what, unit, format string
	value                     func(scale.Result) float64
}

func scaleColumns() []scaleColumn {
	return []scaleColumn{
		{"Median host's pull", "median pull", "s", "%.2f s", func(r scale.Result) float64 { return r.MedianSeconds }},
		{
			"Upstream copies", "upstream download", "copies", "%.2f",
			func(r scale.Result) float64 { return r.UpstreamCopies },
		},
		{
			"Received per host", "received per host", "copies", "%.2f",
			func(r scale.Result) float64 { return r.ReceivedCopies },
		},
		{
			"Busiest host's upload", "busiest host's upload", "copies", "%.1f",
			func(r scale.Result) float64 { return r.MaxSentCopies },
		},
	}
}

func recordScale(r *result, c scale.Case, measured scale.Result) {
	prefix := scaleLabel(c) + ": "
	r.add(prefix+"time", "s", measured.Seconds).compare("at the link limit", measured.LimitSeconds)
	for _, column := range scaleColumns() {
		r.add(prefix+column.what, column.unit, column.value(measured))
	}
}

const scaleIntro = "These [benchmarks](#simulated-large-farms) run complete nodes in virtual time, " +
	"and no pull failed.\n" +
	"**The links are simulated, and computing takes no time.** Traffic is given in copies of the image.\n\n"

// scaleGrid returns a table with one line for each case. It omits the columns that no case has measured.
func scaleGrid(rows []*row) (string, error) {
	columns := slices.DeleteFunc(scaleColumns(), func(c scaleColumn) bool {
		return !slices.ContainsFunc(rows, func(w *row) bool { return strings.HasSuffix(w.What, ": "+c.what) })
	})

	lines := [][]string{{"Scenario", "Farm", "Image and links", "Time", "Relative to link limit"}}
	for _, c := range columns {
		lines[0] = append(lines[0], c.title)
	}

	for group := range slices.Chunk(rows, 1+len(columns)) {
		label, isTime := strings.CutSuffix(group[0].What, ": time")
		if !isTime || len(group) != 1+len(columns) {
			return "", fmt.Errorf("unrecognized rows in the scale benchmark, starting at %q", group[0].What)
		}

		seconds := median(group[0].Pullonce)
		cells := append(strings.Split(label, scaleSeparator),
			bold(fmt.Sprintf("%.2f s", seconds)),
			fmt.Sprintf("%.1f×", seconds/median(group[0].Compared[0].Samples)))
		for i, c := range columns {
			cells = append(cells, fmt.Sprintf(c.format, median(group[1+i].Pullonce)))
		}
		lines = append(lines, cells)
	}
	return markdownTable(lines), nil
}
