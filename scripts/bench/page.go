//go:build linux

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Output files, relative to the docs directory, and the markers around the generated section.
const (
	pageFile  = "performance.md"
	chartFile = "performance/times.svg"
	dataFile  = "performance/results.jsonl"

	blockStart = "<!-- make performance writes everything from here -->\n"
	blockEnd   = "<!-- to here -->\n"
)

// blockFormat lays out the generated section: the summary table, the chart, the detailed tables and their provenance.
const blockFormat = `%s
![Bar chart of the times in the preceding table](%s)

## Benchmark results

See [Test conditions](#test-conditions) for the link speeds and other details of each benchmark.

%s### Source of the results

%s`

// publish merges resultFiles into the saved results in the docs directory, and regenerates the tables and chart. Only
// the newest result for each figure is kept.
func publish(docs string, resultFiles []string) error {
	var all []*result
	for _, path := range append([]string{filepath.Join(docs, dataFile)}, resultFiles...) {
		results, err := readResults(path)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(results, func(r *result) bool { return r.Quick }) {
			return fmt.Errorf("%s was measured with -quick", path)
		}
		all = append(all, results...)
	}

	files, err := render(docs, newest(all))
	if err != nil {
		return err
	}

	for name, content := range files {
		if err := os.WriteFile(filepath.Join(docs, name), []byte(content), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// newest returns the latest result of each benchmark, in the order of figures. It omits results for the -against
// commit.
func newest(results []*result) []*result {
	slices.SortStableFunc(results, func(a, b *result) int { return a.Date.Compare(b.Date) })
	byFigure := map[string]*result{}
	for _, r := range results {
		byFigure[r.Figure] = r
	}

	var kept []*result
	for _, f := range figures() {
		if r, ok := byFigure[f.name]; ok {
			kept = append(kept, r)
		}
	}
	return kept
}

// render returns the page, data file and chart, keyed by path relative to docs.
func render(docs string, results []*result) (map[string]string, error) {
	data, err := encodeResults(results)
	if err != nil {
		return nil, err
	}
	tables, err := sectionTables(results)
	if err != nil {
		return nil, err
	}

	summary := summarize(results)
	files := map[string]string{dataFile: data, chartFile: chart(summary)}
	block := fmt.Sprintf(blockFormat, summaryTable(summary), chartFile, tables, provenance(results))

	page, err := os.ReadFile(filepath.Join(docs, pageFile))
	if err != nil {
		return nil, err
	}

	before, rest, _ := strings.Cut(string(page), blockStart)
	_, after, found := strings.Cut(rest, blockEnd)
	if !found {
		return nil, fmt.Errorf("%s has no block between %q and %q", pageFile, blockStart, blockEnd)
	}

	files[pageFile] = before + blockStart + "\n" + block + "\n" + blockEnd + after
	return files, nil
}

// provenance returns Markdown that describes how the results were measured and lists any warnings.
func provenance(results []*result) string {
	var sources []string
	names := map[string][]string{}
	for _, r := range results {
		runs := "come from a single run"
		if n := len(r.Rows[0].Pullonce); n > 1 {
			runs = fmt.Sprintf("are medians of %d runs", n)
		}

		source := fmt.Sprintf("%s at commit %s, measured on a machine with %s", runs, r.Version, r.Machine)
		if names[source] == nil {
			sources = append(sources, source)
		}
		names[source] = append(names[source], "`"+r.Figure+"`")
	}

	var text strings.Builder
	for _, source := range sources {
		text.WriteString("- The results")
		if len(sources) > 1 {
			text.WriteString(" for " + joinNames(names[source]))
		}
		text.WriteString(" " + source + ".\n")
	}

	for _, r := range results {
		for _, warning := range r.Warnings {
			fmt.Fprintf(&text, "- During the `%s` benchmark, %s.\n", r.Figure, warning)
		}
	}

	return text.String() + "\nFor the results of individual runs, see [results.jsonl](" + dataFile + ").\n"
}

// joinNames formats a non-empty list as "a, b and c".
func joinNames(names []string) string {
	last := len(names) - 1
	if last == 0 {
		return names[0]
	}
	return strings.Join(names[:last], ", ") + " and " + names[last]
}
