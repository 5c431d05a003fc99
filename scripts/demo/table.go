package main

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
)

// print writes the report as text, unless it is empty or has already been printed.
func (r *report) print(out io.Writer) {
	if r.printed || len(r.Hosts) == 0 {
		return
	}
	r.printed = true

	p := func(format string, args ...any) { _, _ = fmt.Fprintf(out, format+"\n", args...) }
	printHosts(out, r.Hosts, r.hasCounters)
	if !r.hasCounters {
		p("")
		return
	}

	if r.Push != nil {
		p("  (from disk: local replicas of the pushed image, and data that the node prefetched)\n")
		p("Over the link   %s (this demo has no upstream)", size(r.UpstreamBytes))
		p("Time            %s\n", r.time())
		return
	}

	p("  (from disk: data that the node prefetched before the engine requested it)\n")
	counted := "measured by the nodes"
	if r.StandIn {
		counted = "measured at the mock registry"
	}
	p("Over the link   %s, %s × the image's %s (%s)",
		size(r.UpstreamBytes), ratio(r.UpstreamRatio), size(r.UniqueBytes), counted)
	if !r.downloadedOnce() && len(r.Exceptions) > 0 {
		p("Read twice      %s, because of %s", size(r.UpstreamBytes-r.UniqueBytes), r.exceptions())
	}

	p("Saved           %s", r.saved())
	p("Time            %s", r.time())
	if r.CPUBusy >= cpuLimit {
		p("                The CPU probably limited this run: all hosts share a machine that was %.0f%% busy.",
			100*r.CPUBusy)
	}

	if w := r.Without; w != nil {
		p("Without a farm  %.2f s, %s over the link", w.Seconds, size(w.UpstreamBytes))
	}
	if a := r.Again; a != nil {
		p("Second pull     %.2f s, %s of %s from disk, %s over the link", a.Seconds, size(a.DiskBytes),
			size(a.PulledBytes), size(a.UpstreamBytes))
	}
}

// printHosts prints a table with one row per pull. If hasCounters is true, the table also breaks down the bytes by
// source.
func printHosts(out io.Writer, hosts []hostReport, hasCounters bool) {
	header := "host\tbytes\tseconds\tMB/s"
	if hasCounters {
		header += "\tfrom upstream\tfrom peers\tfrom disk"
	}

	rows := []string{header}
	for _, h := range hosts {
		text := fmt.Sprintf("%s\t%s\t%.2f\t%.1f", h.Host, size(h.Bytes), h.Seconds, h.BytesPerSecond/1e6)
		if hasCounters {
			text += fmt.Sprintf("\t%s\t%s\t%s", size(h.From.Upstream), size(h.From.Peers), size(h.From.Disk))
		}
		rows = append(rows, text)
	}

	printTable(out, rows)
}

// printTable prints rows whose cells are separated by tabs.
func printTable(out io.Writer, rows []string) {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	for _, row := range rows {
		_, _ = fmt.Fprint(t, row, "\t\n")
	}
	_ = t.Flush()
}

func (r *report) exceptions() string {
	var texts []string
	for _, reason := range slices.Sorted(maps.Keys(r.Exceptions)) {
		texts = append(texts, fmt.Sprintf("%s (%d)", reason, r.Exceptions[reason]))
	}
	return strings.Join(texts, ", ")
}

// saved describes how much upstream traffic the farm saved.
func (r *report) saved() string {
	if len(r.Hosts) == 1 || r.SavedBytes <= 0 {
		return "nothing (savings require at least two hosts)"
	}
	return fmt.Sprintf("%s of the %s that the hosts pulled, %.0f%%", size(r.SavedBytes), size(r.PulledBytes),
		100*float64(r.SavedBytes)/float64(r.PulledBytes))
}

// time formats the first pull's duration and compares it with the theoretical minimum, if known.
func (r *report) time() string {
	text := fmt.Sprintf("%.2f s until the last host finished", r.Seconds)
	if r.BoundRatio == nil {
		return text
	}
	return fmt.Sprintf("%.2f s, %s × the theoretical minimum (%s at %s/s: %.2f s)", r.Seconds, ratio(*r.BoundRatio),
		size(r.UniqueBytes), size(int64(*r.Rate)), *r.BoundSeconds)
}
