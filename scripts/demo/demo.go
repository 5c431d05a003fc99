package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

// run builds an image if needed and runs the selected demo. Errors from onFarm are printed rather than returned.
func (d *demo) run(ctx context.Context) (err error) {
	if d.p2pd, err = filepath.Abs(d.p2pd); err != nil {
		return err
	}
	if _, err := os.Stat(d.p2pd); err != nil {
		return fmt.Errorf("cannot find the p2pd binary (run make build): %w", err)
	}

	removeAbandoned(os.TempDir())
	dir, err := makeDirectory(d.keep)
	if err != nil {
		return err
	}
	defer func() {
		if d.keep {
			d.say("Node data and logs were kept in %s", dir)
			return
		}
		err = errors.Join(err, os.RemoveAll(dir))
	}()

	if d.fast {
		return d.showFastStart(ctx, dir)
	}

	cfg := procfarm.Config{Program: d.p2pd, Dir: dir, Nodes: d.nodes, FreePorts: d.anyPorts, OneAddress: d.oneIP}
	if d.hub {
		cfg.Settings = "cache: {max_size: 64GiB}"
		if d.explore {
			return d.keepRunning(ctx, cfg, nil)
		}
		d.onFarm(ctx, cfg, func(ctx context.Context, f *farm) (*report, error) { return d.pullTwice(ctx, f, nil) })
		return nil
	}

	image, err := d.makeImage(ctx, dir)
	if err != nil {
		return err
	}
	cfg.Settings = fmt.Sprintf("cache: {max_size: %dB}\n", 2*image.UniqueBytes()+64<<20)

	if d.push {
		cfg.Settings += "egress: \"no\"\n"
		d.onFarm(ctx, cfg, func(ctx context.Context, f *farm) (*report, error) {
			return d.pushAndPull(ctx, f, dir, image)
		})
		return nil
	}

	h, err := hub.Start(hub.Config{Rate: d.rate})
	if err != nil {
		return fmt.Errorf("start the mock registry: %w", err)
	}
	defer func() { _ = h.Close() }()

	if err := image.AddTo(h, d.image.repository, d.image.reference); err != nil {
		return fmt.Errorf("add the image to the mock registry: %w", err)
	}
	cfg.Upstream = h.URL()

	if d.explore {
		if err := addDoctorImage(ctx, dir, h); err != nil {
			return fmt.Errorf("add hello-world to the mock registry: %w", err)
		}
		return d.keepRunning(ctx, cfg, &mockHub{h, image})
	}

	d.onFarm(ctx, cfg, func(ctx context.Context, f *farm) (*report, error) {
		return d.pullTwice(ctx, f, &mockHub{h, image})
	})
	return nil
}

// makeImage builds an image from local files. It fails if there is not enough disk space for the demo.
func (d *demo) makeImage(ctx context.Context, dir string) (*images.Image, error) {
	if err := checkSpace(dir, d.options); err != nil {
		return nil, err
	}

	start := time.Now()
	made, err := makeImage(ctx, dir, d.layers)
	if err != nil {
		return nil, err
	}

	d.say("Built %s from local files: %d layers, %s (%.1f s).",
		d.image, len(made.Layers), size(made.UniqueBytes()), time.Since(start).Seconds())
	return made, nil
}

type mockHub struct {
	*hub.Hub
	image *images.Image
}

// onFarm starts a farm, runs the show function on it, prints the resulting report and stops the farm. show may return
// both a report and an error.
func (d *demo) onFarm(ctx context.Context, cfg procfarm.Config, show func(context.Context, *farm) (*report, error)) {
	limited, cancel := context.WithTimeout(ctx, timeLimit(d.options))
	defer cancel()

	start := time.Now()
	processes, err := procfarm.Start(limited, cfg)
	if err != nil {
		d.finish(ctx, nil, err)
		return
	}

	f := &farm{processes}
	d.say("%s.", d.introduce(f, time.Since(start)))
	r, err := show(limited, f)
	d.finish(ctx, r, err)

	if d.failed {
		d.say("Stopping %d nodes …", len(f.Nodes))
	}
	if err := f.Close(); err != nil {
		d.finish(ctx, nil, err)
	}
}

// pullTwice runs two rounds of concurrent pulls on all nodes. s is nil if the upstream is a real registry.
func (d *demo) pullTwice(ctx context.Context, f *farm, s *mockHub) (*report, error) {
	d.say("Pulling %s on all hosts concurrently:\n", d.image)
	upstream := &upstreamLink{farm: f, mockHub: s}
	first := pull(ctx, f.Nodes, d.image, upstream, d.out)

	r := newReport(d.options)
	r.addPulls(first)
	r.addMockHub(d.options, s)
	if first.err != nil || ctx.Err() != nil {
		err := errors.Join(first.err, f.Exited(), ctx.Err())
		if s == nil {
			err = fmt.Errorf("%w\n(check that %s is reachable, or omit HUB=1 to use a mock registry)",
				err, d.upstream)
		}
		return r, r.fail(err)
	}

	if err := r.addCounters(ctx, upstream, first); err != nil {
		return r, r.fail(err)
	}

	second := pull(ctx, f.Nodes, d.image, upstream, io.Discard)
	if second.err != nil {
		return r, r.fail(fmt.Errorf("pull the image a second time: %w", second.err))
	}
	if err := r.addSecondPull(ctx, upstream, second); err != nil {
		return r, r.fail(err)
	}

	if s != nil {
		if err := d.addControl(ctx, r, s.image); err != nil {
			return r, r.fail(fmt.Errorf("pull the image without Pullonce: %w", err))
		}
	}

	return r, r.fail(r.check())
}

// maxControl is the time budget for the baseline measurement, which pulls without a farm.
const maxControl = 45 * time.Second

// addControl measures the same pull without Pullonce, and adds its time to r. It skips the pull if the upstream link
// has no rate limit, or if the pull would take longer than maxControl.
func (d *demo) addControl(ctx context.Context, r *report, image *images.Image) error {
	if d.rate == 0 {
		return nil
	}
	if seconds := float64(r.PulledBytes) / float64(d.rate); seconds > maxControl.Seconds() {
		d.say("Skipping the comparison, because pulling without Pullonce would take at least %.0f s.\n", seconds)
		return nil
	}

	h, err := hub.Start(hub.Config{Rate: d.rate, AuthOff: true})
	if err != nil {
		return err
	}
	defer func() { _ = h.Close() }()
	if err := image.AddTo(h, d.image.repository, d.image.reference); err != nil {
		return err
	}

	var hosts []*procfarm.Node
	for _, host := range r.Hosts {
		hosts = append(hosts, &procfarm.Node{Name: host.Host, Registry: h.URL()})
	}

	d.say("Repeating the pulls without Pullonce for comparison:\n")
	direct := pull(ctx, hosts, d.image, &upstreamLink{mockHub: &mockHub{h, image}}, d.out)
	if direct.err == nil {
		r.Without = &controlReport{Seconds: direct.took.Seconds(), UpstreamBytes: h.Stats().SocketBytes}
	}
	return direct.err
}

func (d *demo) introduce(f *farm, took time.Duration) string {
	registry := func(n *procfarm.Node) string { return strings.TrimPrefix(n.Registry, "http://") }
	text := fmt.Sprintf("Started %d nodes (%.1f s): registries at %s",
		len(f.Nodes), took.Seconds(), registry(f.Nodes[0]))
	if n := len(f.Nodes); n > 1 {
		text += " … " + registry(f.Nodes[n-1])
	}

	switch {
	case d.push:
		return text + "\nUpstream: none"
	case d.hub:
		return text + "\nUpstream: " + d.upstream
	case d.rate == 0:
		return text + "\nUpstream: a mock registry"
	}
	return text + fmt.Sprintf("\nUpstream: a mock registry on a link limited to %s/s", size(d.rate))
}

// timeLimit returns the demo's timeout. The timeout is longer if the upstream is rate-limited.
func timeLimit(o options) time.Duration {
	limit := 5 * time.Minute
	switch {
	case o.hub:
		limit = 30 * time.Minute
	case o.push:
		limit = 10 * time.Minute
	}

	if o.rate > 0 {
		limit += 4 * time.Duration(float64(o.nodes)*float64(sum(o.layers))/float64(o.rate)*float64(time.Second))
	}
	return limit
}

// pulls holds the results of concurrent pulls of one image.
type pulls struct {
	nodes   []*procfarm.Node
	engines []*engine
	took    time.Duration // time until the last pull finished
	cpuBusy float64       // CPU utilization during the pulls, from 0 to 1
	err     error         // joined errors of all pulls
}

// pull pulls an image through all nodes concurrently, writing progress to out until every pull has finished.
func pull(ctx context.Context, nodes []*procfarm.Node, i image, l *upstreamLink, out io.Writer) *pulls {
	p := &pulls{nodes: slices.Clone(nodes)}
	for _, n := range nodes {
		p.engines = append(p.engines, newEngine(n.Registry, i))
	}

	shown := make(chan struct{})
	pulling, stop := context.WithCancel(ctx)
	go func() {
		defer close(shown)
		newProgress(out, p.nodes, p.engines, l).run(pulling)
	}()

	start := time.Now()
	cpuBusy := watchCPU()
	errs := make([]error, len(p.engines))
	var group errgroup.Group
	for i, e := range p.engines {
		group.Go(func() error {
			if err := e.pull(ctx); err != nil {
				errs[i] = fmt.Errorf("host %s: %w", nodes[i].Name, err)
			}
			return nil
		})
	}
	_ = group.Wait()
	p.took = time.Since(start)
	p.cpuBusy = cpuBusy()

	stop()
	<-shown
	p.err = errors.Join(errs...)
	return p
}

func sum(ns []int64) int64 {
	var s int64
	for _, n := range ns {
		s += n
	}
	return s
}
