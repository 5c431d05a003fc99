package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	"github.com/pullonce/pullonce/internal/sleep"
)

// warmFor is how long warm images are safe from eviction, without --until.
const warmFor = 2 * time.Hour

// warmOptions are the flags of p2pctl warm and p2pctl rollback.
type warmOptions struct {
	hosts, wait, parallel string
	platforms             []string
	pin, engine           bool
	until, timeout        time.Duration
}

// addFlags adds the flags that warm and rollback share.
func (o *warmOptions) addFlags(flags *pflag.FlagSet) {
	flags.StringVar(&o.hosts, "hosts", "all", "all, a share such as 50%, zone=NAME, role=agent, or names of hosts or nodes with commas")
	flags.BoolVar(&o.engine, "engine", false, "also pull the images into the container engines; needs p2pengine on the hosts")
	flags.StringVar(&o.parallel, "parallel", "25%", "with --engine: number or share of the hosts that unpack at the same time")
	flags.DurationVar(&o.until, "until", 0, "time after which the pins end, and layers can be evicted (default: pins have no end, layers stay for 2h)")
	flags.StringVar(&o.wait, "wait", "95%", "share of the hosts that must have the images; 0% does not wait")
	flags.DurationVar(&o.timeout, "timeout", 10*time.Minute, "how long to wait for the hosts")
}

func newWarm(a *app) *cobra.Command {
	var o warmOptions
	cmd := &cobra.Command{
		Use:   "warm IMAGE...",
		Short: "Bring images to the hosts before a deployment",
		Long: `p2pctl warm fills Pullonce's cache on the hosts, each for its own platform. With --engine,
the container engines then pull and unpack the images. It starts no container. It asks the
upstream for the digest of a tag now, whatever tag_ttl says. Hosts that join later are warmed too.

With --pin, the tag stays at its old digest meanwhile. When enough hosts have the new
image, all hosts switch at the same moment, and with --engine so do the tags in their engines.
After a timeout or Ctrl-C, nothing has switched.

Exit codes: 0 enough hosts have the images; 1 they do not; 3 they do, but the pin does not
hold on all hosts. Hosts that are gone do not count for --wait, unless --hosts names them.`,
		Example: "  p2pctl warm team/web:stable --engine --pin\n  p2pctl warm farm.internal/team/api:v2 --hosts zone=a --wait 100%",
		Args:    cobra.MinimumNArgs(1),
		RunE:    a.command(func(ctx context.Context, args []string) error { return a.warm(ctx, args, o) }),
	}
	o.addFlags(cmd.Flags())
	cmd.Flags().StringSliceVar(&o.platforms, "platform", nil, "platforms to fetch instead of each host's own, such as linux/arm64")
	cmd.Flags().BoolVar(&o.pin, "pin", false, "pin the tags when enough hosts have the images")
	return cmd
}

// request checks the flags and returns the request that starts to warm images.
func (o warmOptions) request(images []string) (imageapi.Request, error) {
	q := imageapi.Request{Images: images, Hosts: o.hosts, Platforms: o.platforms, Engine: o.engine, Parallel: o.parallel, Hold: o.pin}
	q.Seconds = cmp.Or(o.until, warmFor).Seconds()
	number, isShare := strings.CutSuffix(o.wait, "%")
	percent, err := strconv.ParseFloat(number, 64)
	q.Percent = percent
	lacksUnit := !isShare && percent != 0
	inRange := percent >= 0 && percent <= 100
	if err != nil || lacksUnit || !inRange {
		return q, usageError("--wait %s: want a share from 0%% to 100%%", o.wait)
	}
	if o.until < 0 || o.timeout <= 0 {
		return q, usageError("--until and --timeout must be above 0")
	}
	if o.pin && o.until > 0 {
		q.HoldSeconds = max(o.until, o.timeout+time.Minute).Seconds()
	}
	return q, nil
}

// warm makes hosts fetch images, waits for them, pins the tags if o says so, and prints the result. Too few ready hosts are an
// error; a pin that has not reached all members gives errDegraded.
func (a *app) warm(ctx context.Context, images []string, o warmOptions) error {
	q, err := o.request(images)
	if err != nil {
		return err
	}
	waiting, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	started, err := a.imageCommand(waiting, imageapi.Warm, q)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("the hosts have not begun within %v; no tag has switched", o.timeout)
	} else if err != nil {
		return err
	}
	if !started.Started {
		unable := slices.DeleteFunc(slices.Concat(started.Hosts, started.Failed), func(h imageapi.Host) bool { return h.Error == "" })
		return cmp.Or(a.print(started, strings.TrimPrefix(a.hostWarnings(unable), "\n")),
			fmt.Errorf("fewer than %s of the hosts can take the images, so no layer was fetched; --hosts and --wait change that", o.wait))
	}
	q.Images = nil
	for _, i := range started.Images {
		q.Images = append(q.Images, i.Name.String())
	}
	r, err := a.awaitHosts(waiting, q, started)
	if err != nil {
		if waiting.Err() != nil {
			err = fmt.Errorf("fewer than %s of the hosts have the images; the others continue, and no tag was pinned at its new digest", o.wait)
		}
		return cmp.Or(a.print(r, readyLine(r.Result)+"\n"+pinLines(r.Pins)+a.hostWarnings(slices.Concat(r.Hosts, r.Failed))), err)
	}
	if !o.pin {
		return a.print(r, warmedText(r.Result, o.engine)+a.hostWarnings(slices.Concat(r.Hosts, r.Failed, engineWarnings(r.Result))))
	}
	for _, pin := range started.Pins {
		q.IfPinned = append(q.IfPinned, pin.Name)
	}
	q.Seconds = o.until.Seconds()
	return a.switchTags(ctx, q, r)
}

// switchTags pins the images of q, and prints that together with r, their progress. It returns errDegraded when a pin does not hold on
// some host.
func (a *app) switchTags(ctx context.Context, q imageapi.Request, r adminapi.ImageResult) error {
	pinned, err := a.imageCommand(ctx, imageapi.SetPin, q)
	if err != nil {
		return err
	}
	late := slices.DeleteFunc(slices.Concat(r.Hosts, r.Failed), func(h imageapi.Host) bool {
		return slices.ContainsFunc(pinned.Failed, func(failed imageapi.Host) bool { return failed.ID == h.ID })
	})
	r.Pins, r.Failed, r.Engines = pinned.Pins, pinned.Failed, pinned.Engines
	warnings := a.hostWarnings(slices.Concat(late, r.Failed, engineWarnings(r.Result)))
	if !q.Engine {
		warnings = a.privateWarnings(pinned.Result) + warnings
	}
	verdict := pinVerdict(r.Result)
	if q.Engine && len(engineWarnings(r.Result)) > 0 { // the operator expects that no host has to pull
		verdict = errDegraded
	}
	return cmp.Or(a.print(r, warmedText(r.Result, q.Engine)+missedPinLine(r.Result)+warnings), verdict)
}

// awaitHosts shows the progress on stderr until q.Percent of the hosts are ready. It returns the
// last progress, also with an error.
func (a *app) awaitHosts(ctx context.Context, q imageapi.Request, last adminapi.ImageResult) (adminapi.ImageResult, error) {
	display := &warmDisplay{w: a.stderr, named: a.named, terminal: isTerminal(a.stderr), shown: map[string]string{}}
	defer display.erase()
	for _, i := range last.Images {
		a.inform("warming %s on %s", i.Name, plural(len(last.Hosts), "host"))
	}
	for {
		display.show(last.Result)
		now, err := a.imageCommand(ctx, imageapi.Progress, q)
		if err != nil {
			return last, err
		}
		last, last.Started = now, true
		if imageapi.Enough(last.Ready(), len(last.Hosts), q.Percent) {
			return last, nil
		}
		if err := sleep.For(ctx, 200*time.Millisecond+time.Duration(len(last.Hosts))*time.Millisecond); err != nil {
			return last, err
		}
	}
}

// warmedText returns the text for people after enough hosts have got the images.
func warmedText(r imageapi.Result, inEngines bool) string {
	var out strings.Builder
	for _, i := range r.Images {
		fmt.Fprintf(&out, "%s stays in the caches until %s\n", i.Name, formatTime(i.WarmUntil))
	}
	out.WriteString(readyLine(r) + "\n" + pinLines(r.Pins) + "\n")
	if inEngines {
		return out.String() + "The engines of the ready hosts have unpacked this. Running containers do not change:\n" + pullLines(r, "")
	}
	if len(r.Pins) > 0 {
		out.WriteString(pinLimits)
	}
	out.WriteString("This has filled Pullonce's cache, not the storage of the engines. On each host, run:\n")
	for _, i := range r.Images {
		isPinned := slices.ContainsFunc(r.Pins, func(pin imageapi.Pin) bool { return pin.Name == i.Name })
		if repository, _, _ := strings.Cut(i.Pull, "@"); isPinned { // a pull by digest does not move the engine's tag
			fmt.Fprintf(&out, "    docker pull %s:%s\n", printable(repository), i.Name.Tag)
		} else {
			fmt.Fprintf(&out, "    docker pull %s\n", printable(i.Pull))
		}
	}
	return out.String()
}

// readyLine says how many hosts are ready, and how many bytes all hosts have.
func readyLine(r imageapi.Result) string {
	var bytes, total int64
	for _, h := range r.Hosts {
		bytes, total = bytes+h.Bytes, total+h.Total
	}
	return fmt.Sprintf("%d of %s ready, %s of %s", r.Ready(), plural(len(r.Hosts), "host"), formatSize(bytes), formatSize(total))
}

// hostState returns "ready", the error of a host, or how much it has.
func hostState(h imageapi.Host) string {
	if h.Ready {
		return "ready"
	}
	if h.Total == 0 {
		return cmp.Or(h.Error, "starting")
	}
	return cmp.Or(h.Error, h.Step, formatSize(h.Bytes)+" of "+formatSize(h.Total))
}

const (
	maxBars, barWidth = 16, 24
	// progressEvery is the time between two lines of progress when stderr is no terminal.
	progressEvery = 5 * time.Second
)

// A warmDisplay shows the progress of hosts: as bars on a terminal, and otherwise as lines.
type warmDisplay struct {
	w        io.Writer
	named    func(id string) string
	terminal bool
	lines    int               // on the terminal
	shown    map[string]string // the last error of each host
	printed  time.Time
}

// show prints new errors of hosts, and then the progress. Of many hosts, only the slowest get a bar.
func (d *warmDisplay) show(r imageapi.Result) {
	d.erase()
	for _, h := range r.Hosts {
		isNew := h.Error != "" && d.shown[h.ID] != h.Error
		if isNew && len(d.shown) < maxNamedHosts {
			d.shown[h.ID] = h.Error
			_, _ = fmt.Fprintf(d.w, "p2pctl: %s\n", printable(d.named(h.ID)+": "+h.Error))
		}
	}
	if !d.terminal {
		if time.Since(d.printed) >= progressEvery && slices.ContainsFunc(r.Hosts, func(h imageapi.Host) bool { return h.Total > 0 }) {
			d.printed = time.Now()
			_, _ = fmt.Fprintf(d.w, "p2pctl: %s\n", readyLine(r))
		}
		return
	}
	filled := func(h imageapi.Host) int {
		return int(barWidth * min(1, max(0, float64(h.Bytes)/float64(max(h.Total, 1)))))
	}
	hosts := slices.Clone(r.Hosts)
	if len(hosts) > maxBars {
		slices.SortStableFunc(hosts, func(a, b imageapi.Host) int { return filled(a) - filled(b) })
		hosts = hosts[:maxBars]
	}
	for _, h := range hosts { // at most 78 columns: erase cannot handle lines that wrap
		_, _ = fmt.Fprintf(d.w, "%-28.28s %s%s %.24s\n", printable(d.named(h.ID)), strings.Repeat("█", filled(h)), strings.Repeat("░", barWidth-filled(h)), printable(hostState(h)))
	}
	_, _ = fmt.Fprintln(d.w, readyLine(r))
	d.lines = len(hosts) + 1
}

// erase removes the bars from the terminal.
func (d *warmDisplay) erase() {
	if d.lines > 0 {
		_, _ = fmt.Fprintf(d.w, "\r\x1b[%dA\x1b[J", d.lines)
		d.lines = 0
	}
}
