//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	distantFigure      = "distant"
	distantRoundTrip   = 200 * time.Millisecond
	roundTripTolerance = distantRoundTrip / 10
	distantHostRate    = 1e9 // bits per second
	distantPullTimeout = 2 * time.Minute
	nodeUserAgent      = "pullonce (docker-compatible)"
)

// distantLayers returns the layer sizes of each image, in bytes.
func distantLayers() [][]int64 {
	return [][]int64{
		{2.5e6, 1e6, 0.5e6},
		{4e6, 13e6, 4e3, 4e3, 8e3, 4e3, 20e3},
		{4e6, 4e3, 2e6, 8e3, 4e3, 100e3, 6e6, 20e3, 4e3, 4e3, 3e6, 50e3, 8e3, 4e3},
	}
}

func missingForDistant(context.Context) error {
	programs := []string{"runc"}
	for _, e := range engines() {
		programs = append(programs, filepath.Join(toolsDir, e.daemon))
	}
	_, err := os.Stat("/dev/net/tun")
	return errors.Join(err, netfarm.CheckPrerequisites(programs...))
}

// A distantSite is a site with container engines and a high-latency link to the upstream.
type distantSite struct {
	*site
	result     *result
	groups     map[string]*engineGroup // by engine name
	imageCount int
}

// An engineGroup holds three instances of one container engine. The direct instance pulls from the upstream, and the
// other two pull through the farm from different hosts.
type engineGroup struct {
	direct, first, second pullFunc
}

// A distantCase describes one comparison of a direct pull with pulls through the farm.
type distantCase struct {
	engine  string
	sizes   []int64             // layer sizes in bytes
	creds   netfarm.Credentials // zero for a public image
	newFarm bool                // no node has contacted the upstream yet
}

func (c distantCase) isPrivate() bool { return c.creds.User != "" }

// measureDistant compares direct pulls from a distant registry with pulls through a farm, for each engine and image.
// It also measures the farm's very first pull and a private image, each with one engine.
func measureDistant(ctx context.Context, b *bench, r *result) error {
	layers := distantLayers()
	if b.quick {
		// Test only one image. Shrinking the layers would save little time, because latency dominates these pulls.
		layers = layers[len(layers)-1:]
	}

	return b.withSite(ctx, nil, func(s *site) error {
		d := &distantSite{site: s, result: r, groups: map[string]*engineGroup{}}
		s.agents = siteHosts - servers
		for _, step := range []func(context.Context) error{d.shapeLinks, d.startNodes, d.startEngines} {
			if err := step(ctx); err != nil {
				return err
			}
		}

		if err := d.compareAll(ctx, distantCase{engine: docker29, sizes: layers[0], newFarm: true}); err != nil {
			return err
		}
		if err := d.warmUp(ctx); err != nil {
			return err
		}

		var cases []distantCase
		for _, e := range engines() {
			for _, sizes := range layers {
				cases = append(cases, distantCase{engine: e.name, sizes: sizes})
			}
		}
		cases = append(cases, distantCase{
			engine: containerd2,
			sizes:  layers[len(layers)-1],
			creds:  netfarm.Credentials{User: "bench", Password: "bench-password"},
		})
		return d.compareAll(ctx, cases...)
	})
}

func (d *distantSite) compareAll(ctx context.Context, cases ...distantCase) error {
	for _, c := range cases {
		if err := d.compare(ctx, c); err != nil {
			return fmt.Errorf("%s, %d layers: %w", c.engine, len(c.sizes), err)
		}
	}
	return nil
}

func (d *distantSite) shapeLinks(ctx context.Context) error {
	for _, h := range d.hosts {
		if err := h.Shape(ctx, netfarm.NetworkLink{Rate: distantHostRate}); err != nil {
			return err
		}
	}

	// Remove the upstream host's rate limit, because Delay applies a rate limit itself.
	if err := d.hubHost.Shape(ctx, netfarm.NetworkLink{}); err != nil {
		return err
	}
	return d.hubHost.Delay(ctx, distantRoundTrip, upstreamRate)
}

// startEngines starts an engineGroup for each engine. Each group's first instance runs on an agent's host, and its
// second on a server's host.
func (d *distantSite) startEngines(ctx context.Context) error {
	for i, e := range engines() {
		outside, err := d.net.AddHost(ctx, fmt.Sprint("d", i+1), netfarm.NetworkLink{Rate: distantHostRate})
		if err != nil {
			return err
		}
		if err := outside.Resolve(netfarm.DockerHub().At(d.hubHost)); err != nil {
			return err
		}

		g := &engineGroup{}
		if g.direct, err = e.start(ctx, outside); err != nil {
			return err
		}
		if g.first, err = e.start(ctx, d.hosts[servers+i], nodeURL); err != nil {
			return err
		}
		if g.second, err = e.start(ctx, d.hosts[i], nodeURL); err != nil {
			return err
		}
		d.groups[e.name] = g
	}

	return nil
}

// warmUp pulls an unrelated image with every engine. Otherwise, the first measurements would include one-time costs,
// such as each node's discovery of the token service.
func (d *distantSite) warmUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, distantPullTimeout)
	defer cancel()

	var pulls errgroup.Group
	for _, g := range d.groups {
		for _, pull := range []pullFunc{g.direct, g.first, g.second} {
			reference, _, err := d.addImage(ctx, distantCase{sizes: slices.Repeat([]int64{4e3}, 6)})
			if err != nil {
				return errors.Join(err, pulls.Wait())
			}
			pulls.Go(func() error { return pull(ctx, reference, netfarm.Credentials{}) })
		}
	}

	return pulls.Wait()
}

// addImage adds an image with unique layers to the mock registry, wrapped in an index, and returns its reference. Each
// image gets a new repository so that clients cannot reuse cached tokens.
func (d *distantSite) addImage(ctx context.Context, c distantCase) (string, *images.Image, error) {
	d.imageCount++
	seed := uint64(1000*d.bench.run + d.imageCount)
	image, err := images.Build(ctx, filepath.Join(d.net.Dir(), "images"),
		images.Spec{Compression: images.GzipStored, Layers: images.RandomLayers(seed, c.sizes...)})
	if err != nil {
		return "", nil, err
	}

	index, err := images.Index(image)
	if err != nil {
		return "", nil, err
	}

	name := fmt.Sprint(repo, seed)
	if c.isPrivate() {
		d.hub.SetPassword(c.creds.User, c.creds.Password)
		d.hub.SetReaders(name, c.creds.User)
	}
	return "docker.io/" + name + ":" + tag, image, index.AddTo(d.hub, name, tag)
}

// compare pulls a new image with each instance of an engine, verifies the upstream traffic and records the times.
func (d *distantSite) compare(ctx context.Context, c distantCase) error {
	reference, image, err := d.addImage(ctx, c)
	if err != nil {
		return err
	}
	touchMemory(siteHosts * image.UniqueBytes())

	g := d.groups[c.engine]
	var direct, first, second enginePull
	err = d.bench.alternate(func() (err error) {
		direct, err = d.timePull(ctx, c.engine+", direct", g.direct, reference, c.creds)
		return err
	}, func() (err error) {
		if first, err = d.timePull(ctx, c.engine+", first host", g.first, reference, c.creds); err != nil {
			return err
		}
		second, err = d.timePull(ctx, c.engine+", second host", g.second, reference, c.creds)
		return err
	})
	if err != nil {
		return err
	}

	err = errors.Join(direct.checkCold(image), first.checkCold(image), first.checkMirrored(), second.checkMirrored())
	if err != nil {
		return err
	}
	if n := second.upstream.BlobBytes; n > 0 {
		return fmt.Errorf("the second host's pull downloaded %d bytes from the upstream; want 0", n)
	}

	c.record(d.result, image.UniqueBytes(), direct.seconds, first.seconds, second.seconds)
	return nil
}

// record adds the pull times, in seconds, to r. The labels must match distantLabel.
func (c distantCase) record(r *result, imageBytes int64, direct, cold, warm float64) {
	kind := "image"
	if c.isPrivate() {
		kind = "private image"
	}
	label := fmt.Sprintf("a %d-layer, %s %s with %s", len(c.sizes), megabytes(imageBytes), kind, c.engine)
	what := "Cold pull of " + label + " from a distant registry"
	if c.newFarm {
		what += ", just after the farm has started"
	}

	r.add(what, "s", cold).compare("without a farm", direct)
	if !c.newFarm {
		r.add("Warm pull of "+label+" on a second host", "s", warm)
	}
}

// timePull closes all connections to the upstream, verifies the link's latency and measures one pull.
func (d *distantSite) timePull(
	ctx context.Context, label string, pull pullFunc, reference string, creds netfarm.Credentials,
) (enginePull, error) {
	ctx, cancel := context.WithTimeout(ctx, distantPullTimeout)
	defer cancel()

	d.hub.CloseConnections()
	// Packets arrive in order, so this round trip also ensures that the clients have seen CloseConnections take effect.
	roundTrip, err := d.checkRoundTrip(ctx)
	if err != nil {
		return enginePull{}, err
	}

	d.hub.Reset()
	idleBefore, totalBefore := machineTimes()
	start := time.Now()
	if err := pull(ctx, reference, creds); err != nil {
		return enginePull{}, err
	}

	p := enginePull{label: label, seconds: time.Since(start).Seconds(), upstream: d.hub.Stats()}
	if p.upstream.BlobBytes > 0 { // skip cached pulls, which are expected to be CPU-bound
		d.result.warnIfBusy(idleBefore, totalBefore)
	}

	d.bench.logf("  %s: %.2f s, %.1f MB, %d connections, %d tokens, round trip %d ms", label, p.seconds,
		float64(p.upstream.BlobBytes)/1e6, p.upstream.Connections, p.upstream.TokenRequests, roundTrip.Milliseconds())
	return p, nil
}

// checkRoundTrip returns the measured round-trip time to the upstream, or an error if it is outside the tolerance.
// It retries because scheduling delays can distort a single sample.
func (d *distantSite) checkRoundTrip(ctx context.Context) (measured time.Duration, err error) {
	for range 5 {
		measured, err = netfarm.RoundTrip(ctx, d.hosts[0], d.hubHost)
		if err != nil || (measured-distantRoundTrip).Abs() <= roundTripTolerance {
			return measured, err
		}
	}
	return 0, fmt.Errorf("the round-trip time to the upstream is %v; want %v", measured, distantRoundTrip)
}

// An enginePull holds the duration of a pull and the upstream traffic that it caused.
type enginePull struct {
	label    string
	seconds  float64
	upstream hub.Stats
}

// checkCold verifies that the pull opened new connections, requested a token and downloaded every blob from the CDN.
func (p enginePull) checkCold(image *images.Image) error {
	const endpoints = 3 // registry, token service and CDN
	s := p.upstream
	if s.Connections < endpoints || s.TokenRequests == 0 || s.Redirects == 0 {
		return fmt.Errorf("%s: the pull was not cold: %d connections, %d tokens, %d redirects",
			p.label, s.Connections, s.TokenRequests, s.Redirects)
	}

	for _, blob := range image.Blobs() {
		if sent := s.Blobs[blob.Digest.String()].Bytes; sent < blob.Size {
			return fmt.Errorf("%s: the upstream sent %d of %d bytes of %s", p.label, sent, blob.Size, blob.Digest)
		}
	}
	return nil
}

// checkMirrored verifies that all upstream requests came from nodes. The check is needed because engines silently fall
// back to the upstream if a mirror fails.
func (p enginePull) checkMirrored() error {
	for client, requests := range p.upstream.ByUserAgent {
		if client != nodeUserAgent {
			return fmt.Errorf("%s: %d requests from %q bypassed the farm", p.label, requests, client)
		}
	}
	return nil
}
