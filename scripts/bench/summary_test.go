//go:build linux

package main

import (
	"path/filepath"
	"testing"
)

// The performance page's summary must include every highlighted measurement. Measurements are matched by label, so
// renaming one would silently drop it from the summary.
func TestSummaryIncludesAllHighlightedResults(t *testing.T) {
	results, err := readResults(filepath.Join("../../docs", dataFile))
	if err != nil {
		t.Fatal(err)
	}

	if got, want := len(summarize(results)), len(highlights()); got != want {
		t.Errorf("summary of the published results has %d rows; want %d", got, want)
	}
}

func TestDescribeDifferenceComparesTimeWithBaseline(t *testing.T) {
	tests := []struct {
		seconds float64
		want    string
	}{
		{2.5, "4.0 times as fast"},
		{8, "20% less time"},
		{9.6, "About the same"},
		{10.4, "About the same"},
		{13, "30% more time"},
	}
	for _, tt := range tests {
		if got := describeDifference(tt.seconds, 10); got != tt.want {
			t.Errorf("describeDifference(%v, 10) = %q; want %q", tt.seconds, got, tt.want)
		}
	}
}
