package systemtest

import (
	"sync"
	"testing"
	"time"
)

// repeatPause leaves CPU time for the operation under test.
const repeatPause = 300 * time.Millisecond

// WhileRepeating calls do while it calls each of the named clients in a loop, with the number of earlier calls. Each
// client runs at least once more after do has returned. The test fails for every error that a client returns.
func WhileRepeating(t *testing.T, clients map[string]func(i int) error, do func()) {
	t.Helper()
	done := make(chan struct{})
	var loops sync.WaitGroup
	defer loops.Wait()
	defer close(done)

	for name, client := range clients {
		loops.Go(func() {
			calls := 0
			for isLast := false; !isLast; calls++ {
				select {
				case <-done:
					isLast = true
				case <-time.After(repeatPause):
				}

				start := time.Now()
				if err := client(calls); err != nil {
					t.Errorf("%s failed between %s and %s: %v", name, start.Format(time.StampMilli),
						time.Now().Format(time.StampMilli), err)
				}
			}
			t.Logf("%s ran %d times", name, calls)
		})
	}
	do()
}
