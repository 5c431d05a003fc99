package firstrun

import "github.com/prometheus/procfs"

// ticksPerSecond converts the CPU times in /proc from clock ticks to seconds.
const ticksPerSecond = 100

// A CPU holds the user and system time of a host's processes, in seconds. Kernel threads are not included.
type CPU struct {
	P2pd   float64
	Others float64 // the engine, p2pengine, the client and the container
}

// Host returns the total CPU time of the host's processes.
func (c CPU) Host() float64 { return c.P2pd + c.Others }

func (c CPU) since(before CPU) CPU {
	return CPU{P2pd: c.P2pd - before.P2pd, Others: c.Others - before.Others}
}

// readCPU returns the cumulative CPU time of the host's processes and the given client processes. The time used by an
// exited process is included in its parent's total.
func (h *Host) readCPU(clientPIDs ...int) (CPU, error) {
	all, err := procfs.AllProcs()
	if err != nil {
		return CPU{}, err
	}

	seconds := map[int]float64{}
	children := map[int][]int{}
	for _, p := range all {
		if s, err := p.Stat(); err == nil { // the process may have exited
			seconds[p.PID] = (float64(s.UTime+s.STime) + float64(s.CUTime+s.CSTime)) / ticksPerSecond
			children[s.PPID] = append(children[s.PPID], p.PID)
		}
	}

	var used CPU
	if h.node != nil {
		used.P2pd = seconds[h.node.PID()]
	}

	// Sum the CPU time of each process tree. The engine runs in its own PID namespace, so shims and containers remain
	// in its tree even if they are reparented.
	queue := append([]int{h.engine.Docker.PID()}, clientPIDs...)
	if h.engine.P2pengine != nil {
		queue = append(queue, h.engine.P2pengine.PID())
	}

	for len(queue) > 0 {
		pid := queue[0]
		queue = append(queue[1:], children[pid]...)
		used.Others += seconds[pid]
	}
	return used, nil
}
