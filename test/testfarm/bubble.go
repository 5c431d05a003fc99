package testfarm

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const (
	// stuckAfter is the real time after which a virtual clock that has not moved by one clockTick counts as stuck.
	stuckAfter = 2 * time.Minute
	clockTick  = 100 * time.Millisecond
	// lastTimers covers library goroutines that outlive their owner, such as memberlist's last probe.
	lastTimers = 2 * time.Minute
)

// startOfTime replaces synctest's year 2000, in which the farm's certificates are not valid yet. It lies in the real past, so that
// files do not look older than they are.
var startOfTime = time.Date(2025, time.January, 1, 0, 0, 0, 0, time.UTC)

// Test runs test in virtual time, in parallel with other tests. It fails if a goroutine outlives the test.
//
// Inside test, t.Run and t.Parallel are not allowed, so a table of cases calls Test once for each case.
func Test(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	TestAlone(t, test)
}

// TestAlone is like Test, but no other test runs meanwhile. It is for tests that measure the memory of the process.
func TestAlone(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	var clock clockState
	done := make(chan struct{})
	defer close(done)
	go watchClock(t.Name(), &clock, done)

	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(startOfTime))
		clock.bubble.Store(bubbleOf(string(debug.Stack())))
		ended := make(chan struct{})
		go countTicks(&clock.ticks, ended)
		t.Cleanup(func() {
			time.Sleep(lastTimers)
			close(ended)
		})
		test(t)
	})
}

// A clockState lets a goroutine outside of a bubble see whether the bubble's clock runs.
type clockState struct {
	bubble atomic.Value // a string
	ticks  atomic.Int64
}

func countTicks(ticks *atomic.Int64, ended <-chan struct{}) {
	ticker := time.NewTicker(clockTick)
	defer ticker.Stop()
	for {
		select {
		case <-ended:
			return
		case <-ticker.C:
			ticks.Add(1)
		}
	}
}

// watchClock runs outside the bubble, and panics with the cause when the virtual clock is stuck. The clock only moves while all
// goroutines wait for channels or timers. So it stops for good when one goroutine waits for a mutex whose holder waits for the
// network or the disk, or when a loop never sleeps.
func watchClock(test string, clock *clockState, done <-chan struct{}) {
	for last := int64(-1); clock.ticks.Load() != last; {
		last = clock.ticks.Load()
		select {
		case <-done:
			return
		case <-time.After(stuckAfter):
		}
	}
	bubble, _ := clock.bubble.Load().(string)
	panic(fmt.Sprintf("the virtual clock of %s is stuck (see package iolock), because of:\n\n%s", test, busyGoroutines(bubble)))
}

// busyGoroutines returns the stacks of the goroutines in a bubble that are not durably blocked.
func busyGoroutines(bubble string) string {
	dump := make([]byte, 64<<20)
	dump = dump[:runtime.Stack(dump, true)]
	var busy []string
	for stack := range strings.SplitSeq(string(dump), "\n\n") {
		if bubbleOf(stack) == bubble && !strings.Contains(stack, "(durable)") {
			busy = append(busy, stack)
		}
	}
	return strings.Join(busy, "\n\n")
}

// bubbleOf returns the number of the bubble in the first line of a goroutine's stack trace.
func bubbleOf(stack string) string {
	header, _, _ := strings.Cut(stack, "]")
	_, number, _ := strings.Cut(header, "synctest bubble ")
	return number
}
