//go:build linux

package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// A section groups related benchmarks into one table.
type section struct {
	title   string
	figures []string
}

func sections() []section {
	return []section{
		{"Concurrent pulls", []string{"rollout", "one-holder"}},
		{"Rolling deployments", []string{"rolling", "second-wave"}},
		{"Compared with a central cache", []string{"central"}},
		{"Distant registry", []string{distantFigure}},
		{"Pulling and starting a large image", []string{"docker-pull", "first-run"}},
		{"Failures and overload", []string{"owner-dies", "sick-owner", "busy-hosts", "disks-stall"}},
		{"Scaling with farm size", []string{scaleFigure}},
		{"Waves and power loss in large farms", []string{wavesFigure, powerFigure}},
		{"Sick hosts in simulated farms", []string{sickFigure}},
		{"Hosted images", []string{"pushes", "many-images"}},
		{"Resource usage", []string{"cpu", "warm-read", "idle", "many-blobs", "puppets"}},
	}
}

const rollingIntro = "The first host gets the image from the upstream, and later hosts get it from the farm. In " +
	"`rolling`, all links have the\nsame speed, so cold and warm pulls take about equally long. A host that receives " +
	"100% of the data that it needed has\nwasted no bandwidth.\n\n"

// sectionTables returns a heading and a table for each section that has results.
func sectionTables(results []*result) (string, error) {
	var text strings.Builder
	for _, s := range sections() {
		rows := rowsOf(results, s.figures...)
		if len(rows) == 0 {
			continue
		}

		var intro, table string
		var err error
		switch s.figures[0] {
		case distantFigure:
			intro = distantIntro
			table, err = distantGrid(rows)
		case "rolling":
			intro = rollingIntro
			table = s.table(results)
		case scaleFigure, wavesFigure:
			intro = scaleIntro
			table, err = scaleGrid(rows)
		default:
			table = s.table(results)
		}
		if err != nil {
			return "", err
		}
		fmt.Fprintf(&text, "### %s\n\n%s%s\n", s.title, intro, table)
	}

	return text.String(), nil
}

// table returns the section's results, one per line. It omits the Baseline column if the column would be empty.
func (s section) table(results []*result) string {
	lines := [][]string{{"Benchmark", "Measurement", "With Pullonce", "Baseline"}}
	hasBaseline := false
	for _, name := range s.figures {
		for _, w := range rowsOf(results, name) {
			lines = append(lines, []string{"`" + name + "`", w.What, bold(w.format(w.Pullonce)), w.comparisons()})
			hasBaseline = hasBaseline || len(w.Compared) > 0
		}
	}

	if !hasBaseline {
		for i, cells := range lines {
			lines[i] = cells[:len(cells)-1]
		}
	}
	return markdownTable(lines)
}

const distantIntro = "These results come from the [`distant` benchmark](#pulls-from-a-distant-registry).\n\n"

// distantLabel matches the labels that distantCase.record writes. It captures the kind of pull, the image, the engine
// and an optional condition.
var distantLabel = regexp.MustCompile(
	`^(Cold|Warm) pull of a (.+) with (.+) (?:from a distant registry|on a second host)(.*)$`)

// distantGrid returns a table with one line for each engine and image, grouped by engine.
func distantGrid(rows []*row) (string, error) {
	const notMeasured = "Not measured"
	const (
		engineColumn = 0
		imageColumn  = 1
		directColumn = 2
		coldColumn   = 3
		warmColumn   = 4
	)

	var lines [][]string
	for _, w := range rows {
		match := distantLabel.FindStringSubmatch(w.What)
		if match == nil {
			return "", fmt.Errorf("unrecognized label in the distant benchmark: %q", w.What)
		}
		isCold := match[1] == "Cold"
		image := match[2] + match[4]
		engineName := match[3]

		i := slices.IndexFunc(lines, func(cells []string) bool {
			return cells[engineColumn] == engineName && cells[imageColumn] == image
		})
		if i < 0 {
			i = len(lines)
			lines = append(lines, []string{engineName, image, notMeasured, notMeasured, notMeasured})
		}

		if isCold {
			lines[i][directColumn] = w.format(w.Compared[0].Samples)
			lines[i][coldColumn] = bold(w.format(w.Pullonce))
		} else {
			lines[i][warmColumn] = bold(w.format(w.Pullonce))
		}
	}

	slices.SortStableFunc(lines, func(a, b []string) int { return strings.Compare(a[engineColumn], b[engineColumn]) })
	header := []string{"Engine", "Image", "Without a farm", "Cold pull", "Warm pull on a second host"}
	return markdownTable(slices.Insert(lines, 0, header)), nil
}

// rowsOf returns the rows of the named benchmarks.
func rowsOf(results []*result, names ...string) []*row {
	var rows []*row
	for _, r := range results {
		if slices.Contains(names, r.Figure) {
			rows = append(rows, r.Rows...)
		}
	}
	return rows
}

// markdownTable formats lines of cells as a table. The first line is the header.
func markdownTable(lines [][]string) string {
	var text strings.Builder
	for i, cells := range lines {
		fmt.Fprintf(&text, "| %s |\n", strings.Join(cells, " | "))
		if i == 0 {
			fmt.Fprintf(&text, "%s|\n", strings.Repeat("| --- ", len(cells)))
		}
	}
	return text.String()
}

func bold(text string) string { return "**" + text + "**" }
