package rollout

import (
	"context"
	"sync"
	"time"
)

// A signal is like a condition variable, but supports timeouts and context cancellation.
type signal struct {
	mu   sync.Mutex
	next chan struct{} // closed by the next broadcast
}

func newSignal() *signal { return &signal{next: make(chan struct{})} }

func (s *signal) broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.next)
	s.next = make(chan struct{})
}

// await blocks until isDone returns true, checking it immediately and after each broadcast. It returns false if the
// timeout expires or ctx is done first.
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
