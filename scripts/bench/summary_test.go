//go:build linux

package main

import (
	"path/filepath"
	"testing"
)

// A highlight disappears from the page if the label of its row changes.
func TestSummarizeFindsEveryHighlight(t *testing.T) {
	results, err := readResults(filepath.Join("../../docs", dataFile))
	if err != nil {
		t.Fatal(err)
	}

	if got, want := len(summarize(results)), len(highlights()); got != want {
		t.Errorf("summarize(published results) returned %d rows; want %d", got, want)
	}
}

func TestDescribeDifference(t *testing.T) {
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
