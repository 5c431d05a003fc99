package peers

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

// The pause after a failed handshake doubles from firstRedialPause to lastRedialPause.
const firstRedialPause, lastRedialPause = 200 * time.Millisecond, 5 * time.Second

// redial is the backoff after failed TLS handshakes with one peer. A peer that is too busy to finish a handshake gets busier with
// each new one. gRPC's own backoff must stay short (see reconnect), and a refused connection costs the peer nothing.
type redial struct {
	mu      sync.Mutex
	pause   time.Duration
	until   time.Time
	failure error
}

// record stores the result of a handshake. nil ends the backoff.
func (r *redial) record(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failure = err
	if err == nil {
		r.pause = 0
		return
	}
	r.pause = min(max(firstRedialPause, 2*r.pause), lastRedialPause)
	r.until = time.Now().Add(r.pause/2 + rand.N(r.pause/2))
}

// check returns the last failure while the pause lasts, and otherwise nil.
func (r *redial) check() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.failure == nil || time.Now().After(r.until) {
		return nil
	}
	return fmt.Errorf("pause after a failure: %w", r.failure)
}
