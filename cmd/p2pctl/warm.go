package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/kube"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// defaultWarmTTL is the default time for which warmed images are protected from eviction.
const defaultWarmTTL = 2 * time.Hour

// switchGrace is how long warm may run past --timeout to finish pinning tags to their new digests. Interrupting that
// step would leave it unclear which tags were changed.
const switchGrace = time.Minute

type warmOptions struct {
	hosts, wait, parallel string
	platforms             []string
	pin, engine, keep     bool
	ttl, timeout          time.Duration
	isRollback            bool
	rolledBack            []oci.Image // the versions that a rollback leaves
}

// addFlags adds the flags that warm and rollback share.
func (o *warmOptions) addFlags(flags *pflag.FlagSet) {
	flags.StringVar(&o.hosts, "hosts", "all",
		"hosts to preload the images on: 'all', a percentage such as '50%', 'zone=NAME', 'role=agent', "+
			"or a comma-separated list of host or node names")
	flags.BoolVar(&o.engine, "engine", false,
		"also pull the images into the container engines; requires p2pengine on the hosts")
	flags.StringVar(&o.parallel, "parallel", "25%",
		"number or percentage of hosts that unpack the images at the same time when --engine is used")
	flags.DurationVar(&o.ttl, "ttl", 0,
		"how long to keep the pins and protect the layers from eviction (default: no expiry for pins, 2h for layers)")
	flags.StringVar(&o.wait, "wait", "95%",
		"wait until this percentage of hosts have the images; use 0% to skip waiting")
	flags.DurationVar(&o.timeout, "timeout", 10*time.Minute,
		"time limit for the whole command; if it expires while tags are being switched to the new images, "+
			"the command gets one more minute to finish")
}

func newWarm(a *app) *cobra.Command {
	var o warmOptions
	cmd := &cobra.Command{
		Use:   "warm IMAGE...",
		Short: "Preload images on the hosts before a deployment",
		Long: `p2pctl warm downloads images into Pullonce's cache on each host, for that host's platform. With
--engine, the container engines then pull and unpack the images. No containers are started. Tags
are resolved at the upstream immediately, regardless of the tag_ttl setting. Hosts that join the
farm later also download the images.

With --pin, the tag keeps its old digest until enough hosts have the new image (see --wait). All
hosts then switch at the same time. With --engine, the tags in their engines are also updated.
A failure, a timeout or Ctrl-C leaves the pins unchanged. If p2pctl is killed, the pins return
to their previous state after a minute. To pin a version that a rollback has left, you must
specify its digest.

With --keep, the images stay warm on current and future hosts until you run
p2pctl unkeep IMAGE.
For a pinned tag, hosts keep the pinned image. For other tags, they follow changes at the
upstream. p2pctl image ls lists the images that are kept warm.

The exit code is 0 if enough hosts have the images, and 1 if too few do. It is 3 if enough hosts
have the images, but the pin is not in effect on all hosts, or if you use --engine and a host's
p2pengine is not connected. Hosts in the "gone" state do not count towards --wait unless you list
them in --hosts.`,
		Example: "  p2pctl warm team/web:stable --engine --pin\n" +
			"  p2pctl warm farm.internal/team/api:v2 --hosts zone=a --wait 100%",
		Args: cobra.MinimumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.warm(ctx, args, o) }),
	}

	o.addFlags(cmd.Flags())
	cmd.Flags().StringSliceVar(&o.platforms, "platform", nil,
		"platforms to download the images for, such as linux/arm64 (default: each host's own platform)")
	cmd.Flags().BoolVar(&o.pin, "pin", false, "pin the tags when enough hosts have the images")
	cmd.Flags().BoolVar(&o.keep, "keep", false,
		"keep the images cached and up to date until you run p2pctl unkeep IMAGE")
	cmd.MarkFlagsMutuallyExclusive("keep", "ttl")
	return cmd
}

func (o warmOptions) request(images []string) (imageapi.Request, error) {
	q := imageapi.Request{
		Images:     images,
		Hosts:      o.hosts,
		Platforms:  o.platforms,
		Engine:     o.engine,
		Parallel:   o.parallel,
		Hold:       o.pin,
		FollowPins: o.keep && !o.pin,
	}
	q.TTLSeconds = cmp.Or(o.ttl, defaultWarmTTL).Seconds()

	number, isShare := strings.CutSuffix(o.wait, "%")
	percent, err := strconv.ParseFloat(number, 64)
	q.MinHostsPercent = percent
	lacksUnit := !isShare && percent != 0
	inRange := percent >= 0 && percent <= 100
	if err != nil || lacksUnit || !inRange {
		return q, usageError("--wait %s: expected a percentage from 0%% to 100%%", o.wait)
	}

	if o.ttl < 0 || o.timeout <= 0 {
		return q, usageError("--ttl and --timeout must be greater than 0")
	}
	return q, nil
}

// warm preloads images on the selected hosts and prints the result. With --pin, it also pins the tags once enough hosts
// are ready. It fails if too few hosts become ready, and returns errDegraded if a pin has not reached all members
// or a selected host lacks p2pengine.
func (a *app) warm(ctx context.Context, images []string, o warmOptions) (err error) {
	q, err := o.request(images)
	if err != nil {
		return err
	}

	var r adminapi.ImageResult
	reporter := a.reportDeployment(ctx, images, o)
	defer func(ctx context.Context) { reporter.end(ctx, r.Result, err) }(ctx)
	q.Deployment = reporter.request.Deployment

	waiting, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	ctx, cancel = context.WithTimeout(ctx, o.timeout+switchGrace)
	defer cancel()

	started, err := a.imageCommand(waiting, imageapi.Warm, q)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("warming did not start within %v; %s", o.timeout.Round(time.Second/10), tagsUnchanged)
	} else if err != nil {
		return err
	}

	a.withHostNames("") // cache the host names now, because Ctrl-C cancels all requests
	if r = started; !r.Started {
		return a.reportWarmFailure(started, q.MinHostsPercent)
	}

	q.Images = nil
	for _, i := range started.Images {
		q.Images = append(q.Images, i.Name.String())
	}
	if o.pin {
		for _, pin := range started.Pins {
			q.IfPinned = append(q.IfPinned, pin.Name)
		}
	}

	r, err = a.awaitHosts(waiting, q, started)
	if err != nil {
		r.Pins = a.release(ctx, q, r.Pins)
		if errors.Is(err, errTooFewHosts) {
			return a.reportWarmFailure(r, q.MinHostsPercent)
		}
		if waiting.Err() != nil {
			err = fmt.Errorf("fewer than %s of the hosts are ready; %s", o.wait, tagsUnchanged)
		}
		return cmp.Or(a.print(r,
			readyLine(r.Result)+"\n"+pinLines(r.Pins)+a.hostWarnings(slices.Concat(r.Hosts, r.Failed))), err)
	}

	text := a.hostWarnings(slices.Concat(r.Hosts, r.Failed, engineWarnings(r.Result)))
	exitErr := degradedIf(o.engine && len(hostsWithoutP2pengine(r.Hosts, r.Engines)) > 0)
	if o.pin {
		q.TTLSeconds = o.ttl.Seconds()
		q.RolledBack = o.rolledBack
		reporter.keepsTags = false
		if text, err = a.switchTags(ctx, q, &r); err != nil {
			a.release(ctx, q, started.Pins)
			return err
		}
		exitErr = switchExitError(r.Result, o.engine)
	}

	if o.keep && !o.pin {
		exitErr = cmp.Or(a.keep(waiting, images, q, &r), exitErr)
	}
	if o.keep && o.pin {
		if err := a.keep(ctx, images, q, &r); err != nil {
			exitErr = &exitError{exitDegraded, err} // not exitFailed, which would imply that no tag was pinned
		}
	}

	reporter.end(ctx, r.Result, exitErr) // a failure to print does not undo the deployment
	return cmp.Or(a.print(r, warmedText(r.Result, o.engine)+text), exitErr)
}

// reportWarmFailure explains why too few hosts can preload the images, and returns an error. If all permanent failures
// have the same cause, it returns that cause as the error instead of printing per-host warnings.
func (a *app) reportWarmFailure(r adminapi.ImageResult, percent float64) error {
	if final := permanentlyFailedHosts(r.Result); hasTooFewHosts(r.Result, percent) && len(groupHosts(final)) == 1 {
		cause := final[0].Error
		if len(final) < len(r.Hosts) && !r.Started { // after warming starts, the list of failed hosts may be incomplete
			cause = a.joinHostNames(final) + ": " + cause
		}
		return cmp.Or(a.print(r, ""), errors.New(cause))
	}

	hasNoError := func(h imageapi.Host) bool { return h.Error == "" }
	unable := slices.DeleteFunc(slices.Clone(r.Hosts), hasNoError)
	err := fmt.Errorf("fewer than %v%% of the hosts can preload the images", percent)
	if len(unable) < len(r.Hosts) {
		err = fmt.Errorf("%w; select other hosts with --hosts, or lower --wait", err)
	}

	warnings := a.hostWarnings(slices.Concat(unable, slices.DeleteFunc(slices.Clone(r.Failed), hasNoError)))
	return cmp.Or(a.print(r, strings.TrimPrefix(warnings, "\n")), err)
}

// releaseTimeout is the timeout for removing temporary pins after a failed or interrupted deployment.
const releaseTimeout = 10 * time.Second

// release cleans up after a failed warm --pin by removing its temporary pins and preload jobs. It returns the remaining
// pins.
func (a *app) release(ctx context.Context, q imageapi.Request, pins []imageapi.Pin) []imageapi.Pin {
	isHeld := func(pin imageapi.Pin) bool { return pin.Held }
	if !q.Hold {
		return pins
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()

	if _, err := a.imageCommand(ctx, imageapi.ReleaseHolds, imageapi.Request{Images: q.Images}); err != nil {
		a.inform("cannot release the temporary pins, so the tags stay at their old digests for up to a minute: %v", err)
		return pins
	}
	return slices.DeleteFunc(slices.Clone(pins), isHeld)
}

// switchTags pins the tags in q to their new digests and updates r with the result. It returns the warnings to print.
func (a *app) switchTags(ctx context.Context, q imageapi.Request, r *adminapi.ImageResult) (string, error) {
	pin := imageapi.Request{Images: q.Images, TTLSeconds: q.TTLSeconds, IfPinned: q.IfPinned, RolledBack: q.RolledBack}
	pin.Deployment = q.Deployment
	pinned, err := a.imageCommand(ctx, imageapi.SetPin, pin)
	if err != nil {
		return "", err
	}

	hasFailed := func(h imageapi.Host) bool {
		return slices.ContainsFunc(pinned.Failed, func(failed imageapi.Host) bool { return failed.ID == h.ID })
	}
	if q.Engine { // without p2pengine, a host stores the pin, but its engine keeps the old tag
		stale := slices.DeleteFunc(hostsWithoutP2pengine(r.Hosts, pinned.Engines), hasFailed)
		pinned.Failed = append(pinned.Failed, stale...)
	}

	late := slices.DeleteFunc(slices.Concat(r.Hosts, r.Failed), hasFailed)
	r.Pins = pinned.Pins
	r.Failed = pinned.Failed
	r.Engines = pinned.Engines

	warnings := a.hostWarnings(slices.Concat(late, r.Failed, engineWarnings(r.Result)))
	if !q.Engine {
		warnings = a.privateWarnings(pinned.Result) + warnings
	}
	return missedPinLine(r.Result) + warnings, nil
}

// hostsWithoutP2pengine returns the hosts for which engines has no report from p2pengine, each with an error.
func hostsWithoutP2pengine(hosts []imageapi.Host, engines []imageapi.Engine) (missing []imageapi.Host) {
	isConnected := map[string]bool{}
	for _, e := range engines {
		isConnected[e.ID] = e.Name != ""
	}

	for _, h := range hosts {
		if !isConnected[h.ID] {
			missing = append(missing, imageapi.Host{ID: h.ID, Error: cmp.Or(h.Error, "p2pengine is not connected")})
		}
	}
	return missing
}

// switchExitError returns errDegraded if a pin is not in effect on every host. If inEngines is set, it also returns
// errDegraded if an engine still has the old digest.
func switchExitError(r imageapi.Result, inEngines bool) error {
	if inEngines && len(engineWarnings(r)) > 0 { // with --engine, every engine should already have the new digest
		return errDegraded
	}
	return pinExitError(r)
}

var errTooFewHosts = errors.New("too few hosts can preload the images")

// hasTooFewHosts reports whether so many hosts have failed permanently that the required percentage can no longer be
// reached.
func hasTooFewHosts(r imageapi.Result, percent float64) bool {
	final := len(permanentlyFailedHosts(r))
	return final > 0 && !imageapi.Enough(len(r.Hosts)-final, len(r.Hosts), percent)
}

func permanentlyFailedHosts(r imageapi.Result) []imageapi.Host {
	return slices.DeleteFunc(slices.Clone(r.Hosts), func(h imageapi.Host) bool { return !h.ErrorPermanent })
}

// awaitHosts waits until q.MinHostsPercent of the hosts are ready, showing progress on stderr. It returns the most
// recent result, even on error.
func (a *app) awaitHosts(
	ctx context.Context, q imageapi.Request, last adminapi.ImageResult,
) (adminapi.ImageResult, error) {
	display := &warmDisplay{
		w:             a.stderr,
		withHostNames: a.withHostNames,
		terminal:      isTerminal(a.stderr),
		shown:         map[string]bool{},
	}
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

		last = now
		last.Started = true
		if imageapi.Enough(last.Ready(), len(last.Hosts), q.MinHostsPercent) {
			return last, nil
		}
		if hasTooFewHosts(last.Result, q.MinHostsPercent) {
			return last, errTooFewHosts
		}

		if err := sleep.For(ctx, 200*time.Millisecond+time.Duration(len(last.Hosts))*time.Millisecond); err != nil {
			return last, err
		}
	}
}

// warmedText formats the output of a successful p2pctl warm, including the commands to run next.
func warmedText(r imageapi.Result, inEngines bool) string {
	var out strings.Builder
	for _, i := range r.Images {
		until := formatTime(i.WarmUntil)
		if i.Kept {
			until = "it is no longer kept warm"
		}
		fmt.Fprintf(&out, "%s stays in the caches until %s\n", i.Name, until)
	}
	out.WriteString(readyLine(r) + "\n" + pinLines(r.Pins) + "\n")

	if inEngines {
		out.WriteString(
			"Running containers are not updated. The engines on the ready hosts have unpacked the images:\n")
		for _, i := range r.Images {
			out.WriteString("    " + printable(i.Pull) + "\n")
		}
		return out.String()
	}

	if len(r.Pins) > 0 {
		out.WriteString(pinLimits)
	}
	if os.Getenv(kube.HostEnv) != "" {
		return out.String() + "The images are in Pullonce's cache. Each engine pulls them when a pod needs them.\n"
	}

	out.WriteString("The images are in Pullonce's cache, but not yet in the engines. On each host, run:\n")
	return out.String() + pullLines(r, true)
}

func readyLine(r imageapi.Result) string {
	var bytes, total int64
	for _, h := range r.Hosts {
		bytes += h.Bytes
		total += h.Total
	}
	return fmt.Sprintf("%d of %s ready, %s of %s",
		r.Ready(), plural(len(r.Hosts), "host"), formatSize(bytes), formatSize(total))
}

// hostState returns a short status for h: "ready", an error, the current step, or the download progress.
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
	// progressInterval is the interval between progress lines when stderr is not a terminal.
	progressInterval = 5 * time.Second
)

// A warmDisplay shows the progress of a warm command. It draws progress bars on a terminal, and otherwise prints a
// summary line periodically.
type warmDisplay struct {
	w             io.Writer
	withHostNames func(id string) string
	terminal      bool
	lines         int             // number of lines currently drawn on the terminal
	shown         map[string]bool // errors already printed
	printed       time.Time
}

// show prints any new host errors, followed by the progress. Only the slowest maxBars hosts get a progress bar.
func (d *warmDisplay) show(r imageapi.Result) {
	d.erase()
	for _, h := range r.Hosts {
		isNew := h.Error != "" && !d.shown[h.Error]
		if isNew && !h.ErrorPermanent && len(d.shown) < maxNamedHosts { // permanent errors are printed with the result
			d.shown[h.Error] = true
			_, _ = fmt.Fprintf(d.w, "p2pctl: %s\n", printable(d.withHostNames(h.ID)+": "+h.Error))
		}
	}

	if !d.terminal {
		if time.Since(d.printed) >= progressInterval && slices.ContainsFunc(r.Hosts, func(h imageapi.Host) bool {
			return h.Total > 0
		}) {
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

	for _, h := range hosts { // keep lines within 78 columns, because erase cannot handle wrapped lines
		_, _ = fmt.Fprintf(d.w, "%-28.28s %s%s %.24s\n", printable(d.withHostNames(h.ID)),
			strings.Repeat("█", filled(h)),
			strings.Repeat("░", barWidth-filled(h)), printable(hostState(h)))
	}
	_, _ = fmt.Fprintln(d.w, readyLine(r))
	d.lines = len(hosts) + 1
}

func (d *warmDisplay) erase() {
	if d.lines > 0 {
		_, _ = fmt.Fprintf(d.w, "\r\x1b[%dA\x1b[J", d.lines)
		d.lines = 0
	}
}
