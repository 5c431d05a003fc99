//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/scale"
)

const (
	sickFigure = "scale-sick"

	sickBytes = 11 * mib
	// Link rates in bits per second.
	healthyRate, slowRate = 1e9, scale.SlowMbit * 1e6
)

// A sickRow is one row of the table for sick hosts in virtual time.
type sickRow struct {
	what     string
	scenario scale.Scenario
	hosts    int
	layers   []int64
}

func sickRows() []sickRow {
	three := []int64{8 * mib, 2 * mib, mib}
	nine := []int64{4 * mib, 2 * mib, 2 * mib, mib, 800 << 10, 500 << 10, 300 << 10, 200 << 10, 100 << 10}
	return []sickRow{
		{"one holder is slow", scale.SlowHolders, 16, three},
		{"5% of the hosts are slow", scale.SlowHolders, 128, three},
		{"the owner of a cached layer hangs", scale.HungOwner, 16, three},
		{"that owner hangs repeatedly", scale.FlappingOwner, 16, three},
		{"the owner of a new layer is slow", scale.SlowOwner, 16, []int64{sickBytes}},
		{"the owner of the largest of nine new layers is slow", scale.SlowOwner, 16, nine},
		{"the server that resolves the tag hangs", scale.HungTagServer, 16, three},
		{"the catalog leader is killed", scale.KilledLeader, 16, three},
		{"5% of the hosts hang repeatedly", scale.FlappingHosts, 64, []int64{20 * mib, 7 * mib, 3 * mib}},
	}
}

// measureSickHosts measures each sickRow with and without its fault. Each run uses other node IDs and another image.
func measureSickHosts(ctx context.Context, b *bench, r *result) error {
	program, err := b.buildScale(ctx, b.name == sickFigure)
	if err != nil {
		return err
	}

	var copies float64
	for _, w := range sickRows() {
		if b.quick {
			w.hosts = 8
		}
		var size int64
		for _, layer := range w.layers {
			size += layer
		}
		what := fmt.Sprintf("%d hosts, %.0f MiB: %s", w.hosts, float64(size)/mib, w.what)

		c := scale.SickCase{Scenario: w.scenario, Hosts: w.hosts, LayerBytes: w.layers, Seed: uint64(b.run + 1)}
		var sick, healthy scale.SickResult
		err := b.runScaleCase(ctx, program, "-sick", what, c, &sick)
		if c.IsHealthy = true; err == nil {
			err = b.runScaleCase(ctx, program, "-sick", what, c, &healthy)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}

		r.add(what, "s", sick.Seconds).compare(withoutFault, healthy.Seconds)
		copies = max(copies, sick.UpstreamCopies)
	}

	r.add("Most copies downloaded from the upstream", "copies", copies)
	return nil
}

// measureSickOwner times the pulls of the healthy hosts while a layer's owner is slow, and while it hangs.
func measureSickOwner(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(sickBytes, 1)
	if err != nil {
		return err
	}

	layer := megabytes(image.UniqueBytes())
	cases := []struct {
		what string
		pull func(s *site, ctx context.Context, owner *netfarm.Host, isSick bool) (rollout, error)
	}{
		{fmt.Sprintf("a new %s layer whose owner is slow", layer), (*site).pullWithSlowOwner},
		{fmt.Sprintf("a cached %s layer whose owner hangs", layer), (*site).pullWithHungOwner},
	}

	for _, c := range cases {
		pull := func(result *rollout, isSick bool) func() error {
			return func() error {
				return b.withSite(ctx, image, func(s *site) error {
					owner, err := s.startAtHealthyRate(ctx)
					if err == nil {
						*result, err = c.pull(s, ctx, owner, isSick)
					}
					return err
				})
			}
		}

		var healthy, sick rollout
		if err := b.alternate(pull(&healthy, false), pull(&sick, true)); err != nil {
			return fmt.Errorf("%s: %w", c.what, err)
		}
		r.add("Time for the other hosts to pull "+c.what, "s", sick.seconds).compare(withoutFault, healthy.seconds)
		r.add("Upstream download for "+c.what, "MB", sick.upstreamMB).compare(withoutFault, healthy.upstreamMB)
	}
	return nil
}

// startAtHealthyRate starts the nodes on fast links, and returns the owner of the image's first layer.
func (s *site) startAtHealthyRate(ctx context.Context) (*netfarm.Host, error) {
	for _, h := range append(slices.Clip(s.hosts), s.hubHost) {
		if err := h.Shape(ctx, netfarm.NetworkLink{Rate: healthyRate}); err != nil {
			return nil, err
		}
	}
	if err := s.startNodes(ctx); err != nil {
		return nil, err
	}
	return s.ownerOf(ctx, s.image.Layers[0].Digest.String())
}

func (s *site) hostsExcept(h *netfarm.Host) []*netfarm.Host {
	return slices.DeleteFunc(slices.Clone(s.hosts), func(other *netfarm.Host) bool { return other == h })
}

// pullWithSlowOwner pulls the image on all hosts, and times all except the owner.
func (s *site) pullWithSlowOwner(ctx context.Context, owner *netfarm.Host, isSick bool) (rollout, error) {
	if isSick {
		if err := owner.Shape(ctx, netfarm.NetworkLink{Rate: slowRate}); err != nil {
			return rollout{}, err
		}
	}

	s.hub.Reset()
	var own errgroup.Group
	own.Go(func() error {
		_, errs := pullConcurrently(ctx, clientsOn(nodeURL, owner))
		return errors.Join(errs...)
	})
	seconds, errs := pullConcurrently(ctx, clientsOn(nodeURL, s.hostsExcept(owner)...))
	err := errors.Join(own.Wait(), errors.Join(errs...))
	return rollout{seconds, sentMB(s.hub)}, err
}

// pullWithHungOwner caches the image on the owner and three other hosts, and then times the remaining hosts.
func (s *site) pullWithHungOwner(ctx context.Context, owner *netfarm.Host, isSick bool) (rollout, error) {
	others := s.hostsExcept(owner)
	if _, err := s.pullFrom(ctx, nodeURL, others[:3]...); err != nil {
		return rollout{}, err
	}
	if isSick {
		if err := owner.Disconnect(ctx); err != nil {
			return rollout{}, err
		}
	}
	return s.pullFrom(ctx, nodeURL, others[3:]...)
}
