package main

import "github.com/prometheus/procfs"

// cpuLimit is the share of the machine's CPU time from which the CPU counts as the limit of a pull.
const cpuLimit = 0.8

// watchCPU returns a function that reports which share of the machine's CPU time has been in use since this call. That
// is 0 on a system without /proc.
func watchCPU() (busyShare func() float64) {
	busyBefore, idleBefore := cpuSeconds()
	return func() float64 {
		busy, idle := cpuSeconds()
		busy, idle = busy-busyBefore, idle-idleBefore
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
