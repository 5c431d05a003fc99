package iolock_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/iolock"
)

// Callers acquire the lock in arrival order, and consecutive readers share it. Each caller holds the lock for ten
// seconds, which would stall the virtual clock forever with a sync.RWMutex.
func TestMutexGrantsLockInArrivalOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m iolock.Mutex
		var users sync.WaitGroup
		start := time.Now()
		use := func(name string, lock, unlock func(), arrives, want time.Duration) {
			users.Go(func() {
				time.Sleep(arrives)
				lock()
				defer unlock()
				if got := time.Since(start); got != want {
					t.Errorf("%s acquired the lock after %v; want %v", name, got, want)
				}
				time.Sleep(10 * time.Second)
			})
		}

		use("first reader", m.RLock, m.RUnlock, 0, 0)
		use("second reader", m.RLock, m.RUnlock, time.Second, time.Second)
		use("first writer", m.Lock, m.Unlock, 2*time.Second, 11*time.Second)
		use("third reader", m.RLock, m.RUnlock, 3*time.Second, 21*time.Second)
		use("fourth reader", m.RLock, m.RUnlock, 4*time.Second, 21*time.Second)
		use("second writer", m.Lock, m.Unlock, 12*time.Second, 31*time.Second)
		users.Wait()
	})
}
