package main

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// timeSlice is the shortest scheduler time slice that Linux allows.
const timeSlice = 100 * time.Microsecond

// requestShortTimeSlices asks the kernel to schedule this process in shorter, more frequent time slices. On a host with
// 20 busy processes per core, this reduces wake-up latency from 30 ms to 2 ms without taking CPU time from other
// workloads. New threads and child processes inherit the setting.
//
// Kernels older than Linux 6.12 ignore the request.
func requestShortTimeSlices() error {
	done := map[string]bool{}
	for before := -1; before != len(done); { // repeat to catch threads created during the previous pass
		before = len(done)
		threads, err := os.ReadDir("/proc/self/task")
		if err != nil {
			return fmt.Errorf("list threads: %w", err)
		}

		for _, t := range threads {
			if done[t.Name()] {
				continue
			}
			done[t.Name()] = true
			if err := requestShortTimeSlice(t.Name()); err != nil {
				return fmt.Errorf("request short time slices: %w", err)
			}
		}
	}
	return nil
}

// requestShortTimeSlice sets one thread's time slice. It does nothing if the thread has exited or does not use the
// normal scheduling policy.
func requestShortTimeSlice(thread string) error {
	id, err := strconv.Atoi(thread)
	if err != nil {
		return err
	}

	attributes, err := unix.SchedGetAttr(id, 0)
	if err == nil && attributes.Policy == unix.SCHED_NORMAL {
		attributes.Runtime = uint64(timeSlice)
		err = unix.SchedSetAttr(id, attributes, 0)
	}
	if errors.Is(err, unix.ESRCH) {
		return nil
	}
	return err
}
