//go:build linux

package main

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	fewPushes, manyPushes = 100, 500
	// pushers is the number of clients that push concurrently.
	pushers = 4
	// smallRepositories is the number of repositories over which the small images are spread.
	smallRepositories = 100
	smallLayerBytes   = 4 << 10
)

// A smallImage is a hosted image with a layer of its own, and a base layer that all small images share.
type smallImage struct {
	*images.Image
	repo, tag string
}

// smallImages builds count different images.
func (b *bench) smallImages(ctx context.Context, count int) ([]smallImage, error) {
	base := images.RandomLayers(0, smallLayerBytes)
	all := make([]smallImage, count)
	for i := range all {
		spec := images.Spec{Layers: slices.Concat(base, images.RandomLayers(uint64(i+1), smallLayerBytes))}
		image, err := images.Build(ctx, filepath.Join(b.workDir, "images"), spec)
		if err != nil {
			return nil, err
		}

		all[i] = smallImage{
			Image: image,
			repo:  fmt.Sprintf("%s/team/app%d", oci.DefaultHostedPrefix, i%smallRepositories),
			tag:   fmt.Sprint("v", i),
		}
	}
	return all, nil
}

// withServers calls the use function with the nodes of a new farm, once they accept pushes.
func (b *bench) withServers(ctx context.Context, count int, use func([]*procfarm.Node) error) error {
	return b.withUpstream(nil, func(_ *hub.Hub, cfg procfarm.Config) error {
		cfg.Nodes = count
		return withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
			if err := awaitReady(ctx, nodes); err != nil {
				return err
			}
			return use(nodes)
		})
	})
}

// awaitReady waits up to a minute until all servers have joined the catalog.
func awaitReady(ctx context.Context, nodes []*procfarm.Node) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	for _, n := range nodes {
		for {
			_, err := n.Get(ctx, "/readyz")
			if err == nil {
				break
			}
			if sleep.For(ctx, 100*time.Millisecond) != nil {
				return fmt.Errorf("wait for the catalog: %w", err)
			}
		}
	}
	return nil
}

func describeServers(count int) string {
	if count == 1 {
		return "one server"
	}
	return fmt.Sprintf("%d servers", count)
}

// measurePushes measures the CPU time that all servers together need to accept small images.
func measurePushes(ctx context.Context, b *bench, r *result) error {
	all, err := b.smallImages(ctx, int(b.size(manyPushes)))
	if err != nil {
		return err
	}

	for _, c := range []struct{ images, servers int64 }{{fewPushes, servers}, {manyPushes, servers}, {manyPushes, 1}} {
		pushed := all[:b.size(c.images)]
		err := b.withServers(ctx, int(c.servers), func(nodes []*procfarm.Node) error {
			label := fmt.Sprintf("%d-to-%d", len(pushed), len(nodes))
			defer b.startProfiles(ctx, label, adminSockets(nodes...)...)()

			seconds, err := cpuDuring(nodes, func() error { return pushAll(ctx, nodes, pushed) })
			r.add(fmt.Sprintf("CPU time to push %d small images to %s", len(pushed), describeServers(len(nodes))),
				"s", seconds)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// pushAll pushes each image through the next node in turn, because only one of the nodes is the catalog leader.
func pushAll(ctx context.Context, nodes []*procfarm.Node, all []smallImage) error {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 4 * pushers}}
	defer client.CloseIdleConnections()

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(pushers)
	for i, image := range all {
		registry := nodes[i%len(nodes)].Registry
		group.Go(func() error {
			return images.PushWith(ctx, client, image.Image, registry, image.repo, image.tag, images.Auth{})
		})
	}
	return group.Wait()
}
