//go:build linux

package main

import (
	"context"

	"github.com/pullonce/pullonce/test/procfarm"
)

// figures returns all measurements in the order of docs/performance.md. A figure without a row on that page checks a
// promise of test/PROMISES.md, which its comment names.
func figures() []figure {
	return []figure{
		{ // P1
			name: "once", about: "how often a byte crosses the upstream link when 8 nodes pull at once",
			seconds: func(runs, _ int) int { return 10 + 40*runs }, measure: measureOnce,
		},
		{ // P1
			name: "manifests", about: "manifest requests that a pull limit counts when 8 nodes pull one tag at once",
			seconds: func(runs, _ int) int { return 6 * runs }, measure: measureManifestCount,
		},
		{ // P7
			name: "pin-50", about: "hosts of 50 that resolve another digest after p2pctl pin",
			seconds: func(runs, _ int) int { return 40 + 3*runs }, measure: measurePin,
		},
		{
			name: "farm-4", about: "4 nodes take a blob that one other node holds, each serving it to a client",
			seconds: func(runs, _ int) int { return 10 + 24*runs }, measure: withSpeedRun(measureFarm(4)),
		},
		{
			name: "farm-8", about: "8 nodes take a blob that one other node holds, each serving it to a client",
			seconds: func(runs, _ int) int { return 10 + 35*runs }, measure: withSpeedRun(measureFarm(8)),
		},
		{
			name: "stream", about: "one node takes a blob from another, and serves it to a client",
			seconds: func(runs, _ int) int { return 10 + 15*runs }, measure: withSpeedRun(measureFarm(1)),
		},
		{
			name: "busiest", about: "the goroutine that uses most CPU, which limits one blob on a large host",
			seconds: func(runs, _ int) int { return 20 * runs }, measure: withSpeedRun(measureBusiest),
		},
		{ // P4
			name: "memory", about: "memory of a node that 8 clients pull cold blobs through",
			seconds: func(runs, _ int) int { return 40 + 30*runs }, measure: measureMemory,
		},
		{ // P4
			name: "memory-swarms", about: "memory of a node with 30 swarms",
			seconds: func(runs, _ int) int { return 10 + 12*runs }, measure: measureSwarms,
		},
		{ // P4
			name: "memory-stalled", about: "memory of a node with a client that has stopped reading",
			seconds: func(runs, _ int) int { return 12 * runs }, measure: measureStalled,
		},
		{ // P4
			name: "memory-disk", about: "memory of a node whose disk is slow",
			seconds: func(runs, _ int) int { return 15 * runs }, measure: measureSlowDisk,
		},
		{ // P10
			name: "idle", about: "an idle node in a farm of 50",
			seconds: func(runs, _ int) int { return 60 + 20*runs },
			measure: func(ctx context.Context, b *bench, s *sheet) error {
				return measureIdle(ctx, b, s, procfarm.Config{Nodes: 50})
			},
		},
		{ // P10
			name: "idle-5", about: "an idle node in a farm of 5 voters",
			seconds: func(runs, _ int) int { return 30 + 20*runs },
			measure: func(ctx context.Context, b *bench, s *sheet) error {
				return measureIdle(ctx, b, s, procfarm.Config{Nodes: 5})
			},
		},
		{
			name: "scale-1000", about: "one real node among puppets, 1,000 members",
			seconds: func(runs, _ int) int { return 70 * runs }, measure: measureScale(thousand),
		},
		{
			name: "scale-10000", about: "one real node among puppets, 10,000 members",
			seconds: func(runs, _ int) int { return 150 * runs }, measure: measureScale(tenThousand),
		},
		{
			name: "start-32", about: "32 processes start at once and pull one image; then one more joins",
			seconds: func(runs, _ int) int { return 60 * runs }, measure: measureMassStart(32),
		},
		{
			name: "crowd", about: "128 processes start at once and pull one image; then one more joins",
			seconds: func(runs, _ int) int { return 150 * runs }, measure: measureMassStart(128),
		},
		{
			name: "starved", about: "8 nodes with 1.5% of a core each start, and pull 20 MB twice",
			seconds: func(runs, _ int) int { return 90 * runs },
			measure: measureStarved(massStart{nodes: 8, pulls: 2, formed: atMost(10), sent: atMost(1.3)}, "1500"),
		},
		{
			name: "starved-32", about: "32 nodes with 1.25% of a core each start, and pull 20 MB",
			seconds: func(runs, _ int) int { return 150 * runs },
			measure: measureStarved(massStart{nodes: 32, pulls: 1}, "1250"),
		},
		{
			name: "node-cpu", about: "CPU of one node of 8 while all pull 20 MB",
			seconds: func(runs, _ int) int { return 10 * runs }, measure: measureSmallFarm,
		},
		{
			name: "frozen-owner", about: "the owner's process is stopped half-way, in a farm of 4",
			seconds: func(runs, _ int) int { return 20 * runs }, measure: measureFrozenOwner,
		},
		{
			name: "fast-start", about: "docker run of 1 GiB in 50,000 files on a new host, against an ordinary pull; " +
				"all hosts share the cores",
			seconds: func(runs, _ int) int { return 20 + 120*runs }, measure: measureFastStart,
		},
		{
			name: "shaped-together", about: "8 hosts on shaped links pull at once, against the bound", shaped: true,
			seconds: func(runs, _ int) int { return 100 * runs }, measure: measureTogether,
		},
		{ // P1, P4
			name: "full-disks", about: "3 dockerds pull through nodes with full disks, against a pull without a node",
			shaped:  true,
			seconds: func(runs, _ int) int { return 10 + 75*runs }, measure: measureFullDisks,
		},
		{
			name: "slow-upstream", about: "12 layers of 2 MiB over an upstream link of 4 Mbit/s, " +
				"against a pull without a node", shaped: true,
			seconds: func(runs, _ int) int { return 10 + 170*runs }, measure: measureSlowUpstream,
		},
		{
			name: "ranges", about: "two hosts read a cold layer in 16 ranges at once, " +
				"against one host that reads it whole", shaped: true,
			seconds: func(runs, _ int) int { return 10 + 90*runs }, measure: measureRanges,
		},
		{
			name: "zones-warm", about: "two zones of 3 hosts, 30 ms and 80 Mbit/s apart: " +
				"zone a has 60 MB, and zone b pulls it", shaped: true,
			seconds: func(runs, _ int) int { return 5 + 20*runs }, measure: measureZonesWarm,
		},
		{
			name: "zones-cold", about: "the same zones: only zone a pulls a cold layer of 60 MB, " +
				"whose owner is in zone b", shaped: true,
			seconds: func(runs, _ int) int { return 5 + 30*runs }, measure: measureZonesCold,
		},
		{
			name: "far-upstream", about: "100 MB from an upstream 150 ms away with 5 MB/s a connection, " +
				"against a pull without a node", shaped: true,
			seconds: func(runs, _ int) int { return 5 + 27*runs }, measure: measureFarUpstream,
		},
		{
			name: "shaped-warm", about: "p2pctl warm of 1 GiB on 8 hosts, against the bound", shaped: true,
			seconds: func(runs, _ int) int { return 15 + 140*runs }, measure: measureShapedWarm,
		},
		{
			name: "warm-engine", about: "p2pctl warm --engine of 1 GiB of real files, against docker pull; " +
				"then docker run", shaped: true,
			seconds: func(_, pairs int) int { return 90 + 70*pairs }, measure: measureWarmEngine,
		},
		{
			name: "bad-host", about: "the owner of one of five layers has a slow link, a slow disk or a frozen disk",
			shaped:  true,
			seconds: func(runs, _ int) int { return 120 * runs }, measure: measureBadHost,
		},
		{
			name:  "large-layer",
			about: "two hosts pull a layer that is eleven times their cache; one run, 33 GiB of disk", shaped: true,
			seconds: func(int, int) int { return 180 }, measure: measureLargeLayer,
		},
		{ // P1, P3
			name: "owner-kill", about: "the owner's process is killed half-way", shaped: true,
			seconds: faultSeconds, measure: measureFault(ownerKilled),
		},
		{ // P1, P3
			name: "owner-cut", about: "the owner is cut off half-way without a word", shaped: true,
			seconds: faultSeconds, measure: measureFault(ownerCut),
		},
		{ // P1, P3
			name: "peer-kill", about: "a serving peer's process is killed half-way", shaped: true,
			seconds: faultSeconds, measure: measureFault(peerKilled),
		},
		{ // P1, P3
			name: "peer-cut", about: "a serving peer is cut off half-way without a word", shaped: true,
			seconds: faultSeconds, measure: measureFault(peerCut),
		},
		{ // P2
			name: "peer-lie", about: "a peer serves wrong bytes from half-way on", shaped: true,
			seconds: faultSeconds, measure: measureFault(peerLies),
		},
	}
}

func faultSeconds(runs, _ int) int { return 75 * runs }
