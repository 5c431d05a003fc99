package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/test/procfarm"
)

// The demo draws its own progress bars to avoid a large dependency.

const (
	terminalInterval = 200 * time.Millisecond
	logInterval      = 2 * time.Second
	// speedWindow is the time over which speeds are measured.
	speedWindow = time.Second
)

// A gauge tracks a byte count and its rate of change.
type gauge struct {
	value int64
	speed float64 // bytes per second

	windowStart time.Time
	windowValue int64 // value at windowStart
}

func (g *gauge) set(value int64, now time.Time) {
	g.value = value
	elapsed := now.Sub(g.windowStart)
	if g.speed == 0 || elapsed >= speedWindow {
		g.speed = float64(value-g.windowValue) / max(elapsed.Seconds(), 0.001)
	}
	if elapsed >= speedWindow {
		g.windowStart = now
		g.windowValue = value
	}
}

// A progress displays the progress of the pulls. It draws bars on a terminal and otherwise prints a line every 2
// seconds.
type progress struct {
	out     io.Writer
	width   int      // terminal columns; 0 if out is not a terminal
	names   []string // host names
	engines []*engine
	netLink *upstreamLink
	glyphs  [2]string // characters for the filled and empty parts of a bar

	start    time.Time
	hosts    []gauge
	upstream gauge
	drawn    bool
}

func newProgress(out io.Writer, nodes []*procfarm.Node, engines []*engine, l *upstreamLink) *progress {
	p := &progress{
		out:     out,
		width:   columns(out),
		engines: engines,
		netLink: l,
		glyphs:  [2]string{"#", "."},
		start:   time.Now(),
		hosts:   make([]gauge, len(engines)),
	}
	if utf8Terminal() {
		p.glyphs = [2]string{"█", "░"}
	}

	for i, n := range nodes {
		p.hosts[i].windowStart = p.start
		p.names = append(p.names, n.Name)
	}
	p.upstream.windowStart = p.start
	return p
}

// columns returns the terminal width, or 0 if out is not a terminal with cursor control.
func columns(out io.Writer) int {
	f, ok := out.(*os.File)
	if !ok || os.Getenv("TERM") == "dumb" {
		return 0
	}

	size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ)
	if err != nil {
		return 0
	}
	if size.Col == 0 {
		return 80 // the terminal did not report a width
	}
	return int(size.Col)
}

func utf8Terminal() bool {
	for _, name := range []string{"LC_ALL", "LC_CTYPE", "LANG"} {
		if v := strings.ToUpper(os.Getenv(name)); v != "" {
			return strings.Contains(v, "UTF-8") || strings.Contains(v, "UTF8")
		}
	}
	return false
}

// run updates the display periodically until ctx is done, then displays the final state.
func (p *progress) run(ctx context.Context) {
	if p.out == io.Discard {
		return
	}

	interval := logInterval
	show := p.line
	if p.width > 0 {
		interval = terminalInterval
		show = p.bars
	}

	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			p.measure(context.WithoutCancel(ctx))
			show()
			_, _ = fmt.Fprintln(p.out)
			return
		case <-tick.C:
			p.measure(ctx)
			show()
		}
	}
}

func (p *progress) measure(ctx context.Context) {
	now := time.Now()
	for i, e := range p.engines {
		p.hosts[i].set(e.received.Load(), now)
	}
	p.upstream.set(p.netLink.bytes(ctx), now)
}

// part returns the fraction of the image that host i has received, from 0 to 1.
func (p *progress) part(i int) float64 {
	total := p.engines[i].total.Load()
	if total == 0 {
		return 0
	}
	return float64(p.hosts[i].value) / float64(total)
}

func (p *progress) line() {
	var b strings.Builder
	_, _ = fmt.Fprintf(&b, "%5.1f s ", time.Since(p.start).Seconds())
	for i, name := range p.names {
		_, _ = fmt.Fprintf(&b, " %s %3.0f%%", name, 100*p.part(i))
	}
	_, _ = fmt.Fprintf(&b, "  over the link %s\n", size(p.upstream.value))
	_, _ = io.WriteString(p.out, b.String())
}

// bars draws a line for each host and one for the upstream. It overwrites the lines of the previous call.
func (p *progress) bars() {
	var b strings.Builder
	if p.drawn {
		_, _ = fmt.Fprintf(&b, "\x1b[%dA", len(p.engines)+1)
	}
	p.drawn = true

	for i := range p.engines {
		speed := perSecond(p.hosts[i].speed)
		if p.part(i) == 1 {
			speed = "done"
		}
		p.draw(&b, p.names[i], p.bar(p.part(i)),
			fmt.Sprintf("%3.0f%% %9s %11s", 100*p.part(i), size(p.hosts[i].value), speed))
	}

	p.draw(&b, "upstream", p.arrow(),
		fmt.Sprintf("%4s %9s %11s", "", size(p.upstream.value), perSecond(p.upstream.speed)))
	_, _ = io.WriteString(p.out, b.String())
}

// Column widths, excluding the separating spaces.
const (
	nameColumns   = 15
	numberColumns = 26
	maxBar        = 50
)

// draw writes one line, truncated to the terminal width.
func (p *progress) draw(b *strings.Builder, name, bar, numbers string) {
	text := fmt.Sprintf("%-*s %s %s", nameColumns, name, bar, numbers)
	if r := []rune(text); len(r) >= p.width {
		text = string(r[:p.width-1])
	}
	_, _ = fmt.Fprintf(b, "\r\x1b[2K%s\n", text)
}

func (p *progress) barColumns() int {
	return min(max(p.width-nameColumns-numberColumns-3, 8), maxBar)
}

func (p *progress) bar(part float64) string {
	full := int(part * float64(p.barColumns()))
	return strings.Repeat(p.glyphs[0], full) + strings.Repeat(p.glyphs[1], p.barColumns()-full)
}

// arrow returns the "total downloaded" label, padded or truncated to the width of a progress bar.
func (p *progress) arrow() string {
	n := p.barColumns()
	return fmt.Sprintf("%*s", n, "total downloaded: ")[max(0, len("total downloaded: ")-n):]
}

func perSecond(speed float64) string { return size(int64(speed)) + "/s" }
