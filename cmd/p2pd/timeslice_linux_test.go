package main

import (
	"os"
	"runtime"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"
)

func TestShortTimeSlicesApplyToAllThreads(t *testing.T) {
	if err := requestShortTimeSlices(); err != nil {
		t.Fatal(err)
	}

	for range 4 { // threads that start later inherit the time slice
		go runtime.LockOSThread()
	}

	threads, err := os.ReadDir("/proc/self/task")
	if err != nil {
		t.Fatal(err)
	}
	for _, thread := range threads {
		id, err := strconv.Atoi(thread.Name())
		if err != nil {
			t.Fatal(err)
		}

		attributes, err := unix.SchedGetAttr(id, 0)
		switch {
		case err != nil:
			continue // the thread has exited
		case attributes.Runtime == 0:
			t.Skip("custom time slices require Linux 6.12 or later")
		case attributes.Runtime != uint64(timeSlice):
			t.Errorf("time slice of thread %d = %d ns; want %v", id, attributes.Runtime, timeSlice)
		}
	}
}
