//go:build linux

package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/firstrun"
	"github.com/pullonce/pullonce/test/netfarm"
)

// A figure is one benchmark. It fills one or more rows of a table in docs/performance.md.
type figure struct {
	name  string
	about string
	// runTime is roughly how long one run takes on two slow cores.
	runTime time.Duration
	// onlyByName excludes the benchmark unless -only selects it.
	onlyByName bool
	// missing, if non-nil, reports any prerequisites that this machine lacks.
	missing func(context.Context) error
	// measure takes one sample of each row.
	measure func(context.Context, *bench, *result) error
}

// figures returns all benchmarks in the order in which they run. Each must also be listed in sections.
func figures() []figure {
	return []figure{
		{
			name:    "rollout",
			about:   "8 hosts on limited links pull a cold image, with a farm and without",
			runTime: 110 * time.Second,
			missing: needRoot(),
			measure: measureRollout,
		},
		{
			name:    "rolling",
			about:   "8 hosts pull one after the other: time, and bytes on each host's link",
			runTime: 50 * time.Second,
			missing: needRoot(),
			measure: measureRolling,
		},
		{
			name:    "one-holder",
			about:   "7 hosts pull a layer at once that only its owner has",
			runTime: 20 * time.Second,
			missing: needRoot(),
			measure: measureOneHolder,
		},
		{
			name:    "second-wave",
			about:   "7 hosts pull a small image at once, immediately after the first host",
			runTime: 20 * time.Second,
			missing: needRoot(),
			measure: measureSecondWave,
		},
		{
			name:    "central",
			about:   "a farm and distribution 3 as a central pull-through cache, cold and warm",
			runTime: 80 * time.Second,
			missing: needRoot(),
			measure: measureCentral,
		},
		{
			name:    distantFigure,
			about:   "Docker and containerd pull from a registry 200 ms away, with and without a farm",
			runTime: 220 * time.Second,
			missing: missingForDistant,
			measure: measureDistant,
		},
		{
			name:    "docker-pull",
			about:   "docker pull from a warm peer, and from a file server on the same host",
			runTime: 55 * time.Second,
			missing: firstrun.Missing,
			measure: measureDockerPull,
		},
		{
			name:    "owner-dies",
			about:   "the owner of a layer is killed while 8 hosts pull it",
			runTime: 40 * time.Second,
			missing: needRoot(),
			measure: measureOwnerDies,
		},
		{
			name:    "sick-owner",
			about:   "the owner of a layer has a slow link, or hangs, while other hosts pull it",
			runTime: 60 * time.Second,
			missing: needRoot(),
			measure: measureSickOwner,
		},
		{
			name:    "busy-hosts",
			about:   "32 nodes pull a cold image with very little CPU",
			runTime: 75 * time.Second,
			missing: missingCPULimit,
			measure: measureBusyHosts,
		},
		{
			name:    "disks-stall",
			about:   "all disks freeze for some seconds while 8 hosts pull",
			runTime: 45 * time.Second,
			missing: needRoot("mkfs.ext4", "fsfreeze"),
			measure: measureDisksStall,
		},
		{
			name:    "first-run",
			about:   "the first docker run on a new host: ordinary, warmed, and with fast start",
			runTime: 120 * time.Second,
			missing: firstrun.Missing,
			measure: measureFirstRun,
		},
		{
			name:    "cpu",
			about:   "CPU per GiB while 4 nodes pull from a fifth, encrypted and unencrypted",
			runTime: 65 * time.Second,
			measure: measureCPU,
		},
		{
			name:    "warm-read",
			about:   "throughput and CPU of a node that serves a cached layer to 1 and 16 clients",
			runTime: 25 * time.Second,
			measure: measureWarmRead,
		},
		{
			name:    "idle",
			about:   "CPU and memory of an idle node in a farm of 32",
			runTime: 50 * time.Second,
			measure: measureIdle,
		},
		{
			name:    "many-blobs",
			about:   "CPU and memory of a node that starts with 50,000 tiny blobs",
			runTime: 120 * time.Second,
			measure: measureManyBlobs,
		},
		{
			name:    "pushes",
			about:   "CPU of one and three servers that accept 100 and 500 small images",
			runTime: 60 * time.Second,
			measure: measurePushes,
		},
		{
			name:    "many-images",
			about:   "CPU of exports, listings and the dashboard with 1,000 and 10,000 hosted images",
			runTime: 210 * time.Second,
			measure: measureManyImages,
		},
		{
			name:    "puppets",
			about:   "CPU and memory of a layer's owner while 1,000 emulated members pull it",
			runTime: 40 * time.Second,
			measure: measurePuppets,
		},
		{
			name:       scaleFigure,
			about:      "up to 1,000 complete nodes pull an image in virtual time; runs only if selected",
			runTime:    time.Hour,
			onlyByName: true,
			measure:    measureScale,
		},
		{
			name:       wavesFigure,
			about:      "up to 128 complete nodes pull an image in ten waves in virtual time; runs only if selected",
			runTime:    2 * time.Minute,
			onlyByName: true,
			measure:    measureScale,
		},
		{
			name:       powerFigure,
			about:      "5% of up to 128 complete nodes lose power in virtual time; runs only if selected",
			runTime:    2 * time.Minute,
			onlyByName: true,
			measure:    measureScale,
		},
		{
			name:       sickFigure,
			about:      "pulls beside slow, hung and flapping hosts in virtual time; runs only if selected",
			runTime:    5 * time.Minute,
			onlyByName: true,
			measure:    measureSickHosts,
		},
	}
}

// needRoot returns a function that checks for root privileges, network namespace support and the given programs.
func needRoot(programs ...string) func(context.Context) error {
	return func(context.Context) error { return netfarm.CheckPrerequisites(programs...) }
}

// alternate calls both functions, reversing their order on every other run to avoid ordering bias.
func (b *bench) alternate(first, second func() error) error {
	steps := []func() error{first, second}
	if b.run%2 == 1 {
		slices.Reverse(steps)
	}
	if err := steps[0](); err != nil {
		return err
	}
	return steps[1]()
}

func megabytes(bytes int64) string { return fmt.Sprintf("%.0f MB", float64(bytes)/1e6) }
