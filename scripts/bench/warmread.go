//go:build linux

package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	warmReadBytes = 512 * mib
	// warmReadPulls is the number of pulls in each measurement, which its clients share equally.
	warmReadPulls = 16
)

// measureWarmRead measures how fast one node serves a layer that is in its own cache and in the page cache. The clients
// run on the same machine and discard the data, so the CPU is the only limit.
func measureWarmRead(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(warmReadBytes, 1)
	if err != nil {
		return err
	}

	return b.withUpstream(image, func(_ *hub.Hub, cfg procfarm.Config) error {
		cfg.Nodes = 1
		return withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
			if err := pullUntilIdle(ctx, nodes, nodes); err != nil {
				return err
			}

			total := warmReadPulls * float64(image.UniqueBytes())
			for _, clients := range []int{1, warmReadPulls} {
				seconds, cpu, err := readRepeatedly(ctx, nodes[0], clients)
				if err != nil {
					return err
				}

				who := "one client"
				if clients > 1 {
					who = fmt.Sprintf("%d clients", clients)
				}
				r.add("Throughput of a node that serves a cached layer to "+who, "MiB/s", total/mib/seconds)
				r.add("CPU time to serve 1 GiB of a cached layer to "+who, "s", cpu/(total/gib))
			}
			return nil
		})
	})
}

// readRepeatedly pulls the image warmReadPulls times through n, with the given number of concurrent clients. It returns
// the elapsed time and the node's CPU time, in seconds.
func readRepeatedly(ctx context.Context, n *procfarm.Node, clients int) (seconds, cpu float64, err error) {
	nodes := []*procfarm.Node{n}
	cpu, err = cpuDuring(nodes, func() error {
		for range warmReadPulls / clients {
			took, err := pullThrough(ctx, slices.Repeat(nodes, clients))
			if err != nil {
				return err
			}
			seconds += took
		}
		return nil
	})
	return seconds, cpu, err
}
