package rollout

import (
	"context"
	"sync"
	"time"
)

// A signal is a condition variable whose waits have a timeout and a context.
type signal struct {
	mu   sync.Mutex
	next chan struct{} // closed by the next broadcast
}

func newSignal() *signal { return &signal{next: make(chan struct{})} }

// broadcast wakes all waiters to recheck their conditions.
func (s *signal) broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.next)
	s.next = make(chan struct{})
}

// await calls isDone now and after each broadcast, and returns true as soon as isDone does. It returns false after the
// timeout, or when ctx is done.
func (s *signal) await(ctx context.Context, timeout time.Duration, isDone func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		s.mu.Lock()
		next := s.next
		s.mu.Unlock()
		if isDone() {
			return true
		}
		select {
		case <-next:
		case <-ctx.Done():
			return false
		}
	}
}
