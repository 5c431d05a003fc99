//go:build linux

package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	// idleSettle is the time after the start in which announcements end and the runtime returns memory.
	idleSettle = 20 * time.Second
	idleTime   = 20 * time.Second
)

// measureIdle measures the memory and CPU time of the nodes of an idle farm.
func measureIdle(ctx context.Context, b *bench, s *sheet, cfg procfarm.Config) (err error) {
	memory := s.line("RssAnon, median of the nodes", "MiB", below(40))
	largest := s.line("RssAnon, largest of the nodes", "MiB", nil)
	resident := s.line("VmRSS with the program's own pages, median", "MiB", nil)
	cpu := s.line("processor, mean of the nodes", "% of a core", below(0.5))
	busiest := s.line("processor, busiest of the nodes", "% of a core", nil)
	h, err := b.hub(0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Close()) }()
	cfg.Program, cfg.Upstream, cfg.Settings = b.p2pd, h.URL(), cacheConfig
	if cfg.Dir, err = b.folder("farm"); err != nil {
		return err
	}
	f, err := b.start(ctx, cfg)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.close()) }()
	wait(ctx, idleSettle)
	for i := range b.runs {
		defer b.profiled(ctx, "idle", f.Nodes[i%len(f.Nodes)])()
		used, err := idleUse(ctx, f.pids())
		if err != nil {
			return err
		}
		memory(median(used.anonymous))
		largest(slices.Max(used.anonymous))
		resident(median(used.resident))
		cpu(mean(used.cpu))
		busiest(slices.Max(used.cpu))
	}
	s.note("all nodes are p2pd processes on the same machine")
	return nil
}

// idleUsage has a value for each process: memory in MiB, processor time in percent of a core.
type idleUsage struct{ anonymous, resident, cpu []float64 }

func idleUse(ctx context.Context, pids []int) (u idleUsage, err error) {
	before := make([]time.Duration, len(pids))
	for i, pid := range pids {
		if before[i], err = cpuOf(pid); err != nil {
			return u, err
		}
	}
	start := time.Now()
	wait(ctx, idleTime)
	for i, pid := range pids {
		after, err := cpuOf(pid)
		if err != nil {
			return u, err
		}
		u.cpu = append(u.cpu, 100*(after-before[i]).Seconds()/time.Since(start).Seconds())
		for field, to := range map[string]*[]float64{"RssAnon": &u.anonymous, "VmRSS": &u.resident} {
			n, err := memoryOf(pid, field)
			if err != nil {
				return u, err
			}
			*to = append(*to, float64(n)/mib)
		}
	}
	return u, ctx.Err()
}
