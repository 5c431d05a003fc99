//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/puppets"
)

const (
	cpuReceivers = 4
	cpuBytes     = 512 * mib

	idleNodes = 32
	// idleSettle is how long to wait for startup announcements to finish and for the Go runtime to release memory.
	idleSettle = 20 * time.Second
	idleTime   = 20 * time.Second

	puppetMembers = 1000
	puppetBytes   = 256 * mib
	// puppetSettle is how long to wait for the measured node to finish its startup work.
	puppetSettle = 5 * time.Second
)

func measureCPU(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(cpuBytes, 1)
	if err != nil {
		return err
	}

	var encrypted, unencrypted float64
	err = b.alternate(
		func() (err error) { encrypted, err = b.cpuPerGiB(ctx, image, true); return err },
		func() (err error) { unencrypted, err = b.cpuPerGiB(ctx, image, false); return err },
	)
	if err != nil {
		return err
	}

	r.add("Combined sender and receiver CPU time to transfer 1 GiB with encryption", "s", encrypted)
	r.add("Combined sender and receiver CPU time to transfer 1 GiB without encryption", "s", unencrypted)
	return nil
}

// cpuPerGiB measures the CPU cost of transferring the image from one node to several empty nodes, in CPU seconds per
// GiB delivered to clients. It counts the CPU time of all nodes until they are idle again.
func (b *bench) cpuPerGiB(ctx context.Context, image *images.Image, encrypt bool) (float64, error) {
	var seconds float64
	err := b.withUpstream(image, func(upstream *hub.Hub, cfg procfarm.Config) error {
		cfg.Settings += fmt.Sprintf("peer: {encrypt_layers: %t}\n", encrypt)

		// Fill the first node's cache before the others join, so that the layer's owner does not also get a copy.
		cfg.Nodes = 1
		err := withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
			return pullUntilIdle(ctx, nodes, nodes)
		})
		if err != nil {
			return err
		}

		cfg.Nodes += cpuReceivers
		return withFarm(ctx, cfg, func(nodes []*procfarm.Node) (err error) {
			upstream.Reset()

			// Pull once before measuring, because the restarted node verifies the layer on its first read.
			if err := errors.Join(pullUntilIdle(ctx, nodes[:1], nodes), sleep.For(ctx, announceTime)); err != nil {
				return err
			}

			touchMemory(int64(len(nodes)) * image.UniqueBytes())
			defer b.startProfiles(ctx, fmt.Sprint("encrypt-", encrypt), adminSockets(nodes...)...)()
			seconds, err = cpuDuring(nodes, func() error { return pullUntilIdle(ctx, nodes[1:], nodes) })
			if again := upstream.Stats().BlobBytes; err == nil && again > 0 {
				return fmt.Errorf("the farm fetched %d bytes from the upstream that one of its nodes holds", again)
			}
			return err
		})
	})

	return seconds / (cpuReceivers * float64(image.UniqueBytes()) / gib), err
}

func pullUntilIdle(ctx context.Context, some, all []*procfarm.Node) error {
	if _, err := pullThrough(ctx, some); err != nil {
		return err
	}
	return awaitIdle(ctx, all)
}

func measureIdle(ctx context.Context, b *bench, r *result) error {
	return b.withUpstream(nil, func(_ *hub.Hub, cfg procfarm.Config) error {
		cfg.Agents = idleNodes - servers
		return withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
			if err := sleep.For(ctx, idleSettle); err != nil {
				return err
			}

			agents := nodes[servers:]
			defer b.startProfiles(ctx, "agent", adminSockets(agents[0])...)()
			seconds, err := cpuDuring(agents, func() error { return sleep.For(ctx, idleTime) })
			if err != nil {
				return err
			}

			memory := make([]float64, len(agents))
			for i, n := range agents {
				if memory[i], err = memoryOf(n); err != nil {
					return err
				}
			}

			share := seconds / float64(len(agents)) / idleTime.Seconds()
			r.add(fmt.Sprintf("CPU usage of an idle agent in a %d-node farm", idleNodes), "% of a core", 100*share)
			r.add("Memory usage of an idle agent", "MiB", median(memory))
			return nil
		})
	})
}

func measurePuppets(ctx context.Context, b *bench, r *result) error {
	return b.withUpstream(nil, func(upstream *hub.Hub, cfg procfarm.Config) (err error) {
		farm, err := puppets.StartFarm(ctx, cfg, puppetMembers)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, farm.Close()) }()

		owner, err := farm.StartAgent(ctx)
		if err != nil {
			return err
		}
		if err := sleep.For(ctx, puppetSettle); err != nil {
			return err
		}

		size := b.size(puppetBytes)
		pull, err := farm.PreparePull(ctx, owner, upstream, size)
		if err != nil {
			return err
		}

		defer b.startProfiles(ctx, "owner", adminSockets(owner)...)()
		stopWatching := watchMemory(ctx, owner)
		seconds, err := cpuDuring([]*procfarm.Node{owner}, func() error { return pull(ctx) })
		peak := stopWatching()
		if err != nil {
			return err
		}

		r.add(fmt.Sprintf("CPU time of a layer's owner while 1,000 emulated nodes pull %d MiB", size/mib), "s", seconds)
		r.add("Peak memory usage of a layer's owner while 1,000 emulated nodes pull the layer", "MiB", peak)
		return nil
	})
}
