//go:build linux

package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/scale"
	"github.com/pullonce/pullonce/test/testsize"
)

func TestScaleMeasuresEachScenario(t *testing.T) {
	testsize.Heavy(t)
	b := &bench{quick: true, log: t.Output(), workDir: t.TempDir()}
	r := &result{}
	var cases []scale.Case
	for _, b.name = range []string{scaleFigure, wavesFigure, powerFigure} {
		if err := measureScale(t.Context(), b, r); err != nil {
			t.Fatal(err)
		}
		cases = append(cases, b.scaleCases()...)
	}

	for i, c := range cases {
		rows := r.Rows[i*(1+len(scaleColumns())):]
		want := func(w *row, low, high float64) {
			if got := w.Pullonce[0]; got < low || got > high {
				t.Errorf("%s = %v %s; want between %v and %v", w.What, got, w.Unit, low, high)
			}
		}

		if c.Scenario != scale.Waves { // in later waves, owners already have their layers
			want(rows[0], rows[0].Compared[0].Samples[0], 10)
		}
		switch c.Scenario {
		case scale.Concurrent, scale.Waves:
			want(rows[2], 1, 1)
		case scale.PowerLoss:
			want(rows[2], 1.01, 2)
		case scale.Cached:
			want(rows[2], 0, 0)
		}
		want(rows[1], 0.001, rows[0].Pullonce[0])
		want(rows[3], 1, 1.5)
		want(rows[4], 0.1, float64(c.Hosts))
	}
}

func TestScaleRunsOnlyIfSelected(t *testing.T) {
	isScale := func(f figure) bool { return f.name == scaleFigure }
	if slices.ContainsFunc(options{}.chosen(), isScale) {
		t.Error("the scale benchmark runs by default; want it to run only with -only")
	}
	if !slices.ContainsFunc(options{only: []string{scaleFigure}}.chosen(), isScale) {
		t.Error("-only scale does not select the scale benchmark")
	}
}

func TestScaleTableShowsMedians(t *testing.T) {
	c := scale.Case{Scenario: scale.Waves, Hosts: 1000, ImageBytes: 16 * mib, LinkGbit: 1}
	r := &result{}
	for i := range 3 {
		recordScale(r, c, scale.Result{
			Seconds:        float64(2 + i),
			LimitSeconds:   2,
			UpstreamCopies: 1,
			MedianSeconds:  0.25,
			ReceivedCopies: 1.02,
			MaxSentCopies:  4.5,
		})
	}

	got, err := scaleGrid(r.Rows)
	const want = "| Waves of 10% | 1,000 hosts | 16 MiB at 1 Gbit/s | " +
		"**3.00 s** | 1.5× | 0.25 s | 1.00 | 1.02 | 4.5 |\n"
	if err != nil || !strings.HasSuffix(got, want) {
		t.Errorf("scaleGrid() = %q, %v; want the last line to be %q", got, err, want)
	}

	if _, err := scaleGrid(r.Rows[1:]); err == nil {
		t.Error("scaleGrid() succeeded without the first row; want an error")
	}
}
