//go:build linux

package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/procfarm"
)

// cpuOf returns the user and system time that the nodes have used so far, in seconds.
func cpuOf(nodes ...*procfarm.Node) (seconds float64, err error) {
	for _, n := range nodes {
		p, err := procfs.NewProc(n.PID())
		if err != nil {
			return 0, err
		}
		stat, err := p.Stat()
		if err != nil {
			return 0, err
		}

		seconds += stat.CPUTime()
	}
	return seconds, nil
}

// cpuDuring calls the given function and returns the CPU seconds that the nodes use meanwhile.
func cpuDuring(nodes []*procfarm.Node, do func() error) (float64, error) {
	before, err := cpuOf(nodes...)
	if err != nil {
		return 0, err
	}
	if err := do(); err != nil {
		return 0, err
	}
	after, err := cpuOf(nodes...)
	return after - before, err
}

// awaitIdle waits up to a minute for the nodes' CPU usage to drop to almost zero.
func awaitIdle(ctx context.Context, nodes []*procfarm.Node) error {
	const pause = 300 * time.Millisecond
	limit := 0.01 * float64(len(nodes)+1) // CPU times in /proc have a resolution of 10 ms
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	for {
		used, err := cpuDuring(nodes, func() error { return sleep.For(ctx, pause) })
		if err != nil {
			return fmt.Errorf("wait until the nodes are idle: %w", err)
		}
		if used < limit {
			return nil
		}
	}
}

// memoryOf returns a node's anonymous resident memory (RssAnon) in MiB. This excludes the page cache.
func memoryOf(n *procfarm.Node) (float64, error) {
	status, err := processStatus(n)
	return float64(status.RssAnon) / mib, err
}

func processStatus(n *procfarm.Node) (procfs.ProcStatus, error) {
	p, err := procfs.NewProc(n.PID())
	if err != nil {
		return procfs.ProcStatus{}, err
	}
	return p.NewStatus()
}

// watchMemory samples a node's memory usage in the background. stop ends the sampling and returns the peak in MiB.
func watchMemory(ctx context.Context, n *procfarm.Node) (stop func() float64) {
	ctx, cancel := context.WithCancel(ctx)
	var sampler sync.WaitGroup
	var peak float64
	sampler.Go(func() {
		for sleep.For(ctx, 20*time.Millisecond) == nil {
			if used, err := memoryOf(n); err == nil {
				peak = max(peak, used)
			}
		}
	})

	return func() float64 {
		cancel()
		sampler.Wait()
		return peak
	}
}

// machineTimes returns the cumulative idle and total seconds of all CPUs. I/O wait counts as idle.
func machineTimes() (idle, total float64) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, 0
	}
	stat, _ := proc.Stat()
	t := stat.CPUTotal
	idle = t.Idle + t.Iowait
	return idle, idle + t.User + t.Nice + t.System + t.IRQ + t.SoftIRQ + t.Steal
}

// touchMemory faults in and releases the given number of bytes, up to half of the free memory.
//
// Some hypervisors reclaim a VM's free pages, which makes the next access 10 to 30 times slower and distorts
// measurements. Touching pages in advance helps because the kernel reuses the most recently freed pages first.
func touchMemory(bytes int64) {
	var info unix.Sysinfo_t
	_ = unix.Sysinfo(&info)
	bytes = min(bytes, int64(info.Freeram)*int64(info.Unit)/2)

	pages, err := unix.Mmap(-1, 0, int(bytes), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return // not fatal; the measurement is just noisier
	}

	_ = unix.Madvise(pages, unix.MADV_HUGEPAGE) // only an optimization
	for i := 0; i < len(pages); i += 4096 {
		pages[i] = 1
	}
	_ = unix.Munmap(pages)
}
