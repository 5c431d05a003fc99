//go:build linux

package main

import (
	"context"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/netfarm"
)

// measureOneHolder caches a layer on the node that owns it, and then times a concurrent pull on all other hosts.
func measureOneHolder(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(siteBytes, 1)
	if err != nil {
		return err
	}

	return b.withSite(ctx, image, func(s *site) error {
		if err := s.startWithFastUpstream(ctx); err != nil {
			return err
		}

		owner, err := s.ownerOf(ctx, image.Layers[0].Digest.String())
		if err != nil {
			return err
		}
		if _, err := s.pullFrom(ctx, nodeURL, owner); err != nil {
			return err
		}

		others, err := s.emptyHosts(ctx)
		if err != nil {
			return err
		}
		if holders := siteHosts - len(others); holders != 1 {
			return fmt.Errorf("%d hosts have the layer after its owner's pull", holders)
		}

		pull, err := s.pullFrom(ctx, nodeURL, others...)
		if err != nil {
			return err
		}

		what := fmt.Sprintf("Time for %d hosts to pull a %s layer that is cached on one other host",
			len(others), megabytes(image.UniqueBytes()))
		r.add(what, "s", pull.seconds).compare(atLinkRate, float64(8*image.UniqueBytes())/hostRate)
		return nil
	})
}

// startWithFastUpstream removes the upstream's rate limit and starts the nodes. It is for benchmarks that do not
// measure the upstream download.
func (s *site) startWithFastUpstream(ctx context.Context) error {
	if err := s.hubHost.Shape(ctx, netfarm.NetworkLink{}); err != nil {
		return err
	}
	return s.startNodes(ctx)
}

func (s *site) ownerOf(ctx context.Context, digest string) (*netfarm.Host, error) {
	const timeout = 10 * time.Second
	for _, h := range s.hosts {
		admin, err := h.Admin()
		if err != nil {
			return nil, err
		}

		status, err := admin.Node(ctx, timeout)
		if err != nil {
			return nil, err
		}
		known, err := admin.Members(ctx, timeout)
		if err != nil {
			return nil, err
		}

		if ring.NewBuilder(status.Ring.Partitions).Update(known.Members).OwnerOf(digest) == status.ID {
			return h, nil
		}
	}

	return nil, fmt.Errorf("no host owns %s", digest)
}
