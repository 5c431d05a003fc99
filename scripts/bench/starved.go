//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// starvedScript joins the cgroup of its node before it becomes p2pd, so that the limit holds from the first
// instruction.
const starvedScript = `#!/bin/sh
echo $$ >"%s$P2PD_NAME/cgroup.procs" && exec "%s" "$@"
`

// measureStarved measures a farm on hosts whose CPU belongs to the workload. quota is the CPU time of a node in
// microseconds, in each of the kernel's default periods of 100 ms.
func measureStarved(m massStart, quota string) func(context.Context, *bench, *sheet) error {
	return func(ctx context.Context, b *bench, s *sheet) error { return m.starve(ctx, b, s, quota) }
}

func (m massStart) starve(ctx context.Context, b *bench, s *sheet, quota string) (err error) {
	root, quotaFile := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"
	if _, err := os.Stat(root); err != nil { // cgroup v2
		root, quotaFile = "/sys/fs/cgroup", "cpu.max"
	}
	prefix := filepath.Join(root, fmt.Sprintf("p2p-bench-%d-", os.Getpid()))
	for i := range m.nodes {
		group := fmt.Sprintf("%snode-%d", prefix, i)
		if err := os.Mkdir(group, 0o755); err != nil {
			s.Skipped = fmt.Sprintf("it needs root and writable cgroups: %v", err)
			return nil
		}
		defer func() { err = errors.Join(err, os.Remove(group)) }()
		if err := os.WriteFile(filepath.Join(group, quotaFile), []byte(quota), 0); err != nil {
			s.Skipped = fmt.Sprintf("it needs the cpu controller of cgroups: %v", err)
			return nil
		}
	}
	script := filepath.Join(b.dir, "starved-p2pd")
	if err := os.WriteFile(script, fmt.Appendf(nil, starvedScript, prefix, b.p2pd), 0o755); err != nil {
		return err
	}
	m.program, m.copies, m.then = script, below(1.005), (*farm).countVerdicts
	return m.measure(ctx, b, s)
}

// countVerdicts counts how often gossip has declared a member gone, although all were running.
func (f *farm) countVerdicts(_ context.Context, s *sheet) error {
	verdicts := 0
	for _, n := range f.Nodes {
		log, err := os.ReadFile(n.Log)
		if err != nil {
			return err
		}
		verdicts += bytes.Count(log, []byte("member gone"))
	}
	s.record("live members that were taken for gone", "", atMost(0), float64(verdicts))
	return nil
}
