//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	tinyBlobs = 50_000
	// blobWriters is the number of concurrent writers. It is high because each write waits for fsync.
	blobWriters = 64
)

func measureManyBlobs(ctx context.Context, b *bench, r *result) error {
	count := int(b.size(tinyBlobs))
	return b.withUpstream(nil, func(_ *hub.Hub, cfg procfarm.Config) error {
		cfg.Nodes = 1
		var dataDir string
		err := withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
			dataDir = nodes[0].Dir
			return nil
		})
		if err != nil {
			return err
		}

		if err := fillCache(ctx, dataDir, count); err != nil {
			return err
		}
		return withFarm(ctx, cfg, func(nodes []*procfarm.Node) error { return measureStart(ctx, nodes[0], count, r) })
	})
}

// fillCache writes tiny blobs into the store of a stopped node, which is much faster than pulling them.
func fillCache(ctx context.Context, dataDir string, count int) error {
	store, err := blobstore.Open(blobstore.Default(dataDir), slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}

	origin := blobstore.Origin{Repository: oci.Repository{Upstream: oci.DockerHub, Path: repo}}
	writers, ctx := errgroup.WithContext(ctx)
	writers.SetLimit(blobWriters)
	for i := range count {
		data := fmt.Appendf(nil, "blob %d", i)
		writers.Go(func() error { return store.Put(ctx, oci.FromBytes(oci.SHA256, data), data, origin) })
	}

	return errors.Join(writers.Wait(), store.Close())
}

// measureStart records the CPU and memory usage of a node that has just started with the given number of blobs.
func measureStart(ctx context.Context, n *procfarm.Node, blobs int, r *result) error {
	if err := sleep.For(ctx, idleSettle); err != nil {
		return err
	}

	seconds, err := cpuOf(n)
	if err != nil {
		return err
	}
	process, err := processStatus(n)
	if err != nil {
		return err
	}

	status, err := n.Status(ctx)
	if err != nil {
		return err
	}
	if status.Store.Blobs != blobs {
		return fmt.Errorf("the node has %d blobs instead of %d", status.Store.Blobs, blobs)
	}

	r.add(fmt.Sprintf("CPU time used by a node that starts with %d tiny blobs", blobs), "s", seconds)
	r.add("Memory usage of a node that stores many tiny blobs", "MiB", float64(process.RssAnon)/mib)
	r.add("Resident memory (including mapped files) of a node with many tiny blobs", "MiB", float64(process.VmRSS)/mib)
	return nil
}
