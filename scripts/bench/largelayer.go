//go:build linux

package main

import (
	"context"
	"errors"

	"github.com/pullonce/pullonce/test/procfarm"
)

// measureLargeLayer counts the copies of a layer that is much larger than the cache, while two hosts pull it together.
func measureLargeLayer(ctx context.Context, b *bench, s *sheet) (err error) {
	const seed = 170
	size := b.size(11 * gib)
	copies := s.line("bytes from the upstream ÷ unique, 11 GiB through caches of 1 GiB", "", below(1.002))
	image, err := b.image(seed, size)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.forget(seed, size)) }()
	h, err := b.hub(0, image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Close()) }()
	dir, err := b.folder("farm")
	if err != nil {
		return err
	}
	f, err := b.start(ctx, procfarm.Config{
		Nodes: 2, Program: b.p2pd, Dir: dir, Upstream: h.URL(),
		Settings: "cache: {max_size: 1GiB, min_free: 1%}\n",
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.close()) }()
	if err := pullBlobs(ctx, image, f.Nodes...); err != nil {
		return err
	}
	copies(float64(h.Stats().BlobBytes) / float64(size))
	return nil
}
