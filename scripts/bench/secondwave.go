//go:build linux

package main

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/pullonce/pullonce/test/images"
)

// measureSecondWave pulls a small image on one host, and then times a concurrent pull on all other hosts. Most of the
// image is in one layer, which only the first host and the layer's owner have.
func measureSecondWave(ctx context.Context, b *bench, r *result) error {
	image, err := images.Random(filepath.Join(b.workDir, "images"), 1, b.size(20.5e6), b.size(3.5e6), b.size(2e6))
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
		hosts := slices.Clone(s.hosts)
		if hosts[0] == owner {
			hosts[0], hosts[1] = hosts[1], hosts[0]
		}
		if _, err := s.pullFrom(ctx, nodeURL, hosts[0]); err != nil {
			return err
		}

		pull, err := s.pullFrom(ctx, nodeURL, hosts[1:]...)
		if err != nil {
			return err
		}

		what := fmt.Sprintf("Time for %d hosts to pull a %s image immediately after the first host",
			len(hosts)-1, megabytes(image.UniqueBytes()))
		r.add(what, "s", pull.seconds).compare(atLinkRate, float64(8*image.UniqueBytes())/hostRate)
		return nil
	})
}
