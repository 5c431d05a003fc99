//go:build linux

package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/golden"
)

func TestPerformancePageIsUpToDate(t *testing.T) {
	const docs = "../../docs"
	results, err := readResults(filepath.Join(docs, dataFile))
	if err != nil {
		t.Fatal(err)
	}
	files, err := render(docs, results)
	if err != nil {
		t.Fatal(err)
	}

	for name, text := range files {
		golden.Check(t, filepath.Join(docs, name), text, `run "make performance" to update it`)
	}
}

// newDocs returns a temporary docs directory whose performance page has no results.
func newDocs(t *testing.T) string {
	t.Helper()
	docs := t.TempDir()
	if err := os.Mkdir(filepath.Join(docs, filepath.Dir(dataFile)), 0o755); err != nil {
		t.Fatal(err)
	}

	files := map[string]string{pageFile: "before\n" + blockStart + blockEnd + "after\n", dataFile: ""}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(docs, name), []byte(content), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return docs
}

// pullLabel is the label of a measurement that appears in the performance page's summary table.
const pullLabel = "Time for 8 hosts to pull an uncached 60 MB image"

// newResult returns a result dated on the given day in May 2026. Each baseline pull takes eight times as long as the
// measured pull.
func newResult(figure, version string, day int, seconds ...float64) *result {
	date := time.Date(2026, 5, day, 0, 0, 0, 0, time.UTC)
	r := &result{Figure: figure, Version: version, Machine: "a Xeon", Date: date}
	for _, s := range seconds {
		r.add(pullLabel, "s", s).compare("without a farm", 8*s)
	}
	return r
}

func publishResults(t *testing.T, docs string, results ...*result) error {
	t.Helper()
	path := filepath.Join(t.TempDir(), "results.jsonl")
	if err := writeResults(path, results); err != nil {
		t.Fatal(err)
	}
	return publish(docs, []string{path})
}

func TestPublishKeepsNewestResultPerBenchmark(t *testing.T) {
	docs := newDocs(t)
	for _, results := range [][]*result{
		{newResult("rollout", "v2", 2, 3), newResult("cpu", "v2", 2, 90, 20, 10)},
		{newResult("rollout", "v3", 3, 0.4, 0.6), newResult("rollout@v1", "v1", 4, 7)},
		{newResult("rollout", "v1", 1, 4)},
	} {
		if err := publishResults(t, docs, results...); err != nil {
			t.Fatal(err)
		}
	}

	for name, parts := range map[string][]string{
		pageFile: {
			"before\n", "after\n", chartFile,
			"| `rollout` | " + pullLabel + " | **0.50 s** | 4.0 s without a farm |\n\n",
			"| `cpu` | " + pullLabel + " | **20.0 s** | 160 s without a farm |\n\n",
			"- The results for `rollout` are medians of 2 runs at commit v3, measured on a machine with a Xeon.\n",
		},
		chartFile: {">0.50 s with Pullonce<", ">4.0 s without a farm<"},
	} {
		text, _ := os.ReadFile(filepath.Join(docs, name))
		for _, want := range parts {
			if !strings.Contains(string(text), want) {
				t.Errorf("%s does not contain %q:\n%s", name, want, text)
			}
		}
	}
}

func TestPublishRejectsResultsFromQuickMode(t *testing.T) {
	r := newResult("rollout", "v1", 1, 3)
	r.Quick = true
	if err := publishResults(t, newDocs(t), r); err == nil || !strings.Contains(err.Error(), "-quick") {
		t.Errorf("publish() = %v; want an error that mentions -quick", err)
	}
}
