package main

import (
	"context"
	"fmt"
	"net/url"
	"time"

	"github.com/pullonce/pullonce/cmd/p2pengine/snapshotter"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// purgeTimeout prevents a hung engine from blocking p2pctl setup --undo --fast-start.
const purgeTimeout = 10 * time.Minute

// purge deletes all containers, layers and build cache created with fast start. The snapshotter must be running in
// another p2pengine process.
func purge(ctx context.Context, o options) error {
	ctx, cancel := context.WithTimeout(ctx, purgeTimeout)
	defer cancel()

	if o.engineSocket != "" {
		d, err := connectEngine(ctx, o.engineSocket, o.hostsDir)
		if err != nil {
			return err
		}
		if d, isDocker := d.(*docker); isDocker {
			if err := d.pruneFastStart(ctx); err != nil {
				return fmt.Errorf("cannot remove the fast start data from Docker: %w", err)
			}
		}
	}

	return snapshotter.Purge(ctx, o.snapshotter)
}

// pruneFastStart removes the stopped containers and build cache that Docker created with fast start enabled. Older data
// is not affected, because Docker prunes only the data of its current storage driver.
func (d *docker) pruneFastStart(ctx context.Context) error {
	var info struct{ Driver string }
	if err := d.get(ctx, "/info", &info); err != nil || info.Driver != engineconfig.Snapshotter {
		return err
	}
	if err := d.post(ctx, "/containers/prune", nil, nil); err != nil {
		return err
	}
	return d.post(ctx, "/build/prune", url.Values{"all": {"true"}}, nil)
}
