//go:build linux

package main

import (
	"context"
	"fmt"
	"net"
	"slices"

	"github.com/pullonce/pullonce/test/hub/realregistry"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	// centralBytes is the image size. It is kept small because a cold central cache downloads a separate copy for each
	// concurrent pull.
	centralBytes = 20e6
	withCentral  = "with a central cache"
)

// A comparison is a benchmark site with both a farm and a central pull-through cache.
type comparison struct {
	*site
	result   *result
	cacheURL string
}

// measureCentral compares a farm with a central cache. It creates a new site for each scenario so that the caches start
// empty.
func measureCentral(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(centralBytes, 5)
	if err != nil {
		return err
	}

	program, err := realregistry.Build(ctx, b.workDir)
	if err != nil {
		return err
	}

	for _, pulls := range []func(comparison, context.Context) error{
		comparison.pullConcurrently,
		comparison.pullStaged,
	} {
		err := b.withSite(ctx, image, func(s *site) error {
			url, err := s.startCentralCache(ctx, program)
			if err != nil {
				return err
			}
			if err := s.startNodes(ctx); err != nil {
				return err
			}
			return pulls(comparison{s, r, url}, ctx)
		})
		if err != nil {
			return err
		}
	}

	return nil
}

func (c comparison) pullConcurrently(ctx context.Context) error {
	return c.pull(ctx, fmt.Sprintf("cold pull on %d hosts at once", siteHosts), c.hosts...)
}

// pullStaged pulls on one host, then on a host with no cached layers, and then on the rest concurrently.
func (c comparison) pullStaged(ctx context.Context) error {
	if err := c.pull(ctx, "cold pull on one host", c.hosts[0]); err != nil {
		return err
	}

	empty, err := c.emptyHosts(ctx)
	if err != nil {
		return err
	}
	if err := c.pull(ctx, "warm pull on one host", empty[0]); err != nil {
		return err
	}

	rest := slices.DeleteFunc(slices.Clone(c.hosts[1:]), func(h *netfarm.Host) bool { return h == empty[0] })
	return c.pull(ctx, fmt.Sprintf("warm pull on %d hosts at once", len(rest)), rest...)
}

// pull measures the same pull through the farm and the central cache, and records both results.
func (c comparison) pull(ctx context.Context, what string, hosts ...*netfarm.Host) error {
	var farm, cache rollout
	err := c.bench.alternate(func() (err error) {
		farm, err = c.pullFrom(ctx, nodeURL, hosts...)
		return err
	}, func() (err error) {
		cache, err = c.pullFrom(ctx, c.cacheURL, hosts...)
		return err
	})
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}

	size := c.image.UniqueBytes()
	copies := func(r rollout) float64 { return r.upstreamMB * 1e6 / float64(size) }
	c.result.add("Time for a "+what+" ("+megabytes(size)+" image)", "s", farm.seconds).
		compare(withCentral, cache.seconds)
	c.result.add("Copies of the image downloaded from the upstream during a "+what, "copies", copies(farm)).
		compare(withCentral, copies(cache))
	return nil
}

// startCentralCache runs the CNCF Distribution registry as a pull-through cache and returns its URL. The cache gets a
// new host with the same link speed as the other hosts.
func (s *site) startCentralCache(ctx context.Context, program string) (string, error) {
	h, err := s.net.AddHost(ctx, "cache", netfarm.NetworkLink{Rate: hostRate})
	if err != nil {
		return "", err
	}
	if err := h.Resolve(netfarm.DockerHub().At(s.hubHost)); err != nil {
		return "", err
	}

	address := net.JoinHostPort(h.Addr().String(), "5000")
	_, err = h.Start(ctx, netfarm.Spec{
		Args: []string{program, "-listen", address, "-dir", h.Dir(), "-upstream", s.hub.URL()},
		Ready: func(ctx context.Context) error {
			conn, err := h.Dial(ctx, "tcp", address)
			if err != nil {
				return err
			}
			return conn.Close()
		},
	})
	return "http://" + address, err
}
