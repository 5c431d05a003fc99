package main

import (
	"os"
	"runtime"
	"runtime/pprof"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"
)

func TestShortTimeSlicesApplyToAllThreads(t *testing.T) {
	if err := requestShortTimeSlices(); err != nil {
		t.Fatal(err)
	}

	// Occupy enough threads to make the runtime start new ones, which must inherit the time slice.
	locked := make(chan struct{})
	for range pprof.Lookup("threadcreate").Count() {
		go func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			locked <- struct{}{}
			<-t.Context().Done()
		}()
		<-locked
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
