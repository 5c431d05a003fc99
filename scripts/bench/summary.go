//go:build linux

package main

import (
	"fmt"
	"slices"
	"strings"
)

// A highlight selects a result for the summary table and the chart.
type highlight struct {
	title  string
	links  string
	figure string
	// label is a prefix of the label of the row with Pullonce's time.
	label string
	// baselineLabel selects the row with the baseline, if that is a different row.
	baselineLabel string
}

// highlights returns the scenarios in which Pullonce helps most, followed by those in which it does not help.
func highlights() []highlight {
	const distantImage = "a 14-layer, 15 MB image with " + docker29
	distantLinks := fmt.Sprintf("%s with a %d ms round trip",
		describeLinks(distantHostRate), distantRoundTrip.Milliseconds())

	return []highlight{
		{
			title:  "8 hosts pull a new 60 MB image concurrently",
			links:  describeLinks(hostRate),
			figure: "rollout",
			label:  "Time for 8 hosts to pull an uncached 60 MB image",
		},
		{
			title:  "6 hosts pull a cached 20 MB image concurrently",
			links:  "Hosts and central cache: " + formatRate(hostRate),
			figure: "central",
			label:  "Time for a warm pull on 6 hosts at once (20 MB image)",
		},
		{
			title:         "One host pulls a cached 15 MB image with " + docker29,
			links:         distantLinks,
			figure:        distantFigure,
			label:         "Warm pull of " + distantImage,
			baselineLabel: "Cold pull of " + distantImage,
		},
		{
			title:  "One host pulls a new 15 MB image with " + docker29,
			links:  distantLinks,
			figure: distantFigure,
			label:  "Cold pull of " + distantImage,
		},
		{
			title:  "One host pulls and unpacks a cached 500 MB image",
			links:  "No bandwidth limit",
			figure: "docker-pull",
			label:  "Time for `docker pull` to get a 500 MB image",
		},
		{
			title:  "One host pulls a new 15 MB private image with " + containerd2,
			links:  distantLinks,
			figure: distantFigure,
			label:  "Cold pull of a 14-layer, 15 MB private image with " + containerd2,
		},
	}
}

func describeLinks(hostBitsPerSecond float64) string {
	return fmt.Sprintf("Hosts: %s; upstream: %s", formatRate(hostBitsPerSecond), formatRate(upstreamRate))
}

func formatRate(bitsPerSecond float64) string {
	if bitsPerSecond >= 1e9 {
		return fmt.Sprintf("%g Gbit/s", bitsPerSecond/1e9)
	}
	return fmt.Sprintf("%g Mbit/s", bitsPerSecond/1e6)
}

// A summaryRow holds the measurements for a highlight. It has exactly one baseline.
type summaryRow struct {
	row
	links string
}

// summarize returns a row for each highlight that has been measured.
func summarize(results []*result) []summaryRow {
	var summary []summaryRow
	for _, h := range highlights() {
		rows := rowsOf(results, h.figure)
		measured := findRow(rows, h.label)
		baseline := measured
		if h.baselineLabel != "" {
			baseline = findRow(rows, h.baselineLabel)
		}
		if measured == nil || baseline == nil {
			continue
		}

		w := *measured
		w.What = h.title
		w.Compared = baseline.Compared[:1]
		summary = append(summary, summaryRow{row: w, links: h.links})
	}

	return summary
}

// findRow returns the first row whose label starts with prefix, or nil if there is none.
func findRow(rows []*row, prefix string) *row {
	i := slices.IndexFunc(rows, func(w *row) bool { return strings.HasPrefix(w.What, prefix) })
	if i < 0 {
		return nil
	}
	return rows[i]
}

func summaryTable(summary []summaryRow) string {
	lines := [][]string{{"Scenario", "Link speeds", "With Pullonce", "Baseline", "Difference"}}
	for _, w := range summary {
		difference := describeDifference(median(w.Pullonce), median(w.Compared[0].Samples))
		lines = append(lines, []string{w.What, w.links, bold(w.format(w.Pullonce)), w.comparisons(), difference})
	}
	return markdownTable(lines)
}

// describeDifference compares a duration with its baseline. It treats a difference of up to 5% as noise.
func describeDifference(seconds, baseline float64) string {
	switch ratio := seconds / baseline; {
	case ratio <= 0.5:
		return fmt.Sprintf("%.1f times as fast", 1/ratio)
	case ratio < 0.95:
		return fmt.Sprintf("%.0f%% less time", 100*(1-ratio))
	case ratio <= 1.05:
		return "About the same"
	default:
		return fmt.Sprintf("%.0f%% more time", 100*(ratio-1))
	}
}
