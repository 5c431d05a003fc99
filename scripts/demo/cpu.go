package main

import "github.com/prometheus/procfs"

// cpuLimit is the CPU utilization at which a pull is considered CPU-bound.
const cpuLimit = 0.8

// watchCPU returns a function that reports the machine's CPU utilization since watchCPU was called. The function
// returns 0 if /proc is unavailable.
func watchCPU() (busyShare func() float64) {
	busyBefore, idleBefore := cpuSeconds()
	return func() float64 {
		busy, idle := cpuSeconds()
		busy -= busyBefore
		idle -= idleBefore
		if busy <= 0 {
			return 0
		}
		return busy / (busy + idle)
	}
}

func cpuSeconds() (busy, idle float64) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, 0
	}

	stat, err := proc.Stat()
	if err != nil {
		return 0, 0
	}

	c := stat.CPUTotal
	return c.User + c.Nice + c.System + c.IRQ + c.SoftIRQ + c.Steal, c.Idle + c.Iowait
}
