package main

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/procfarm"
)

func TestProgressBarsFitTerminalWidth(t *testing.T) {
	nodes := []*procfarm.Node{{Name: "127.0.0.1"}, {Name: "127.0.0.1:43210"}}
	engines := []*engine{newEngine("", image{}), newEngine("", image{})}
	engines[0].total.Store(1000)
	engines[0].received.Store(500)

	for _, width := range []int{20, 60, 80, 200} {
		var out strings.Builder
		w := newProgress(&out, nodes, engines, nil)
		w.width = width
		w.glyphs = [2]string{"#", "."}
		w.hosts[0].set(500, time.Now().Add(time.Second))

		w.bars()
		w.bars()
		lines := strings.Split(strings.TrimSuffix(out.String(), "\n"), "\n")
		if len(lines) != 6 {
			t.Fatalf("drawing the progress bars twice at width %d printed %d lines; want 6", width, len(lines))
		}
		if !strings.HasPrefix(lines[3], "\x1b[3A") {
			t.Errorf("second frame starts with %q; want an escape sequence that moves the cursor up 3 lines", lines[3])
		}
		for _, line := range lines {
			_, text, _ := strings.Cut(line, "\x1b[2K")
			if n := len([]rune(text)); n >= width {
				t.Errorf("line %q has %d columns; want fewer than %d", text, n, width)
			}
		}

		bar := strings.Fields(lines[0] + " .")[1]
		if width >= 80 && (strings.Count(bar, "#") != w.barColumns()/2 || !strings.Contains(lines[0], " 50%")) {
			t.Errorf("progress line at 50%% = %q; want a half-filled bar", lines[0])
		}
	}
}

func TestSizeUsesDecimalUnits(t *testing.T) {
	for n, want := range map[int64]string{
		0:             "0 B",
		999:           "999 B",
		1500:          "1.5 kB",
		419_530_216:   "419.5 MB",
		2_097_651_080: "2.10 GB",
	} {
		if got := size(n); got != want {
			t.Errorf("size(%d) = %q; want %q", n, got, want)
		}
	}
}
