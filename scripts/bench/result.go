//go:build linux

package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
)

// A result holds all samples of one benchmark. It is stored as one line of a result file.
type result struct {
	Figure  string    `json:"figure"`
	Version string    `json:"version"`
	Machine string    `json:"machine"`
	Date    time.Time `json:"date"`
	Quick   bool      `json:"quick,omitempty"`
	Rows    []*row    `json:"rows"`
	// Warnings explain why the samples may be misleading. They are published with the results.
	Warnings []string `json:"warnings,omitempty"`
}

type row struct {
	What     string    `json:"what"`
	Unit     string    `json:"unit"`
	Pullonce samples   `json:"pullonce"`
	Compared []*series `json:"compared,omitempty"`
}

// A series holds a row's samples for one baseline, in the same unit as the row.
type series struct {
	Name    string  `json:"name"` // printed after the value, as in "80 s without a farm"
	Samples samples `json:"samples"`
}

// samples has one value for each run.
type samples []float64

// add appends a sample to the row with the given label, creating the row if necessary.
func (r *result) add(what, unit string, value float64) *row {
	i := slices.IndexFunc(r.Rows, func(w *row) bool { return w.What == what })
	if i < 0 {
		i = len(r.Rows)
		r.Rows = append(r.Rows, &row{What: what, Unit: unit})
	}
	r.Rows[i].Pullonce.add(value)
	return r.Rows[i]
}

func (w *row) compare(name string, value float64) *row {
	i := slices.IndexFunc(w.Compared, func(s *series) bool { return s.Name == name })
	if i < 0 {
		i = len(w.Compared)
		w.Compared = append(w.Compared, &series{Name: name})
	}
	w.Compared[i].Samples.add(value)
	return w
}

func (r *result) warn(text string) {
	if !slices.Contains(r.Warnings, text) {
		r.Warnings = append(r.Warnings, text)
	}
}

// warnIfBusy adds a warning to r if the CPUs were mostly busy during a measurement. The arguments are the results of
// machineTimes at the start of the measurement.
func (r *result) warnIfBusy(idleBefore, totalBefore float64) {
	if idle, total := machineTimes(); idle-idleBefore < minIdle*(total-totalBefore) {
		r.warn("the machine was less than 25% idle, so the CPU may have been the bottleneck")
	}
}

func (s *samples) add(value float64) { *s = append(*s, math.Round(value*1e4)/1e4) }

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// format returns the median of the values with the row's unit.
func (w *row) format(values samples) string {
	if strings.HasPrefix(w.Unit, "%") {
		return number(median(values)) + w.Unit
	}
	return number(median(values)) + " " + w.Unit
}

// comparisons returns the text of the Baseline column.
func (w *row) comparisons() string {
	var parts []string
	for _, s := range w.Compared {
		parts = append(parts, w.format(s.Samples)+" "+s.Name)
	}
	return strings.Join(parts, "; ")
}

// number formats v with a precision that suits its magnitude, as in 0.25, 12.5 and 125.
func number(v float64) string {
	decimals := 0
	if v < 1 {
		decimals = 2
	} else if v < 100 {
		decimals = 1
	}
	return strconv.FormatFloat(v, 'f', decimals, 64)
}

func printResults(w io.Writer, results []*result) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(t, "FIGURE\tWHAT\tWITH PULLONCE\tMIN..MAX\tCOMPARED WITH")
	for _, r := range results {
		for _, row := range r.Rows {
			_, _ = fmt.Fprintf(t, "%s\t%s\t%s\t%s..%s\t%s\n", r.Figure, row.What, row.format(row.Pullonce),
				number(slices.Min(row.Pullonce)), number(slices.Max(row.Pullonce)), row.comparisons())
		}
	}

	for _, r := range results {
		for _, warning := range r.Warnings {
			_, _ = fmt.Fprintf(t, "%s: %s\n", r.Figure, warning)
		}
	}

	return t.Flush()
}

func encodeResults(results []*result) (string, error) {
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	for _, r := range results {
		if err := encoder.Encode(r); err != nil {
			return "", err
		}
	}
	return text.String(), nil
}

func writeResults(path string, results []*result) error {
	text, err := encodeResults(results)
	if err != nil {
		return err
	}
	return os.WriteFile(path, []byte(text), 0o644)
}

func readResults(path string) ([]*result, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	var results []*result
	for line := range bytes.Lines(raw) {
		r := &result{}
		if err := json.Unmarshal(line, r); err != nil {
			return nil, fmt.Errorf("read %s: %w", path, err)
		}
		results = append(results, r)
	}
	return results, nil
}
