package disk

import (
	"errors"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/chans"
)

// ErrHung reports that the disk is not responding.
var ErrHung = errors.New("the disk is unresponsive")

// A Watchdog distinguishes a hung disk from a busy one. When an operation is slow, the Watchdog probes the disk by
// rewriting and syncing one block. A busy disk completes the probe quickly. If the probe times out, the disk is
// considered hung until the probe returns. An idle disk is never probed.
type Watchdog struct {
	timeout time.Duration // how long an operation may block before the disk is considered hung
	probe   func()

	mu     sync.Mutex
	probed time.Time     // start time of the probe in flight, or zero
	hung   chan struct{} // closed while the disk is hung
}

func newWatchdog(timeout time.Duration, probe func()) *Watchdog {
	return &Watchdog{timeout: timeout, probe: probe, hung: make(chan struct{})}
}

// Watch starts monitoring one disk operation. The caller must call done when the operation ends.
func (w *Watchdog) Watch() (done func()) {
	ended := make(chan struct{})
	overdue := time.AfterFunc(w.timeout/3, func() {
		for {
			w.runProbe()
			select {
			case <-ended:
				return
			case <-time.After(w.timeout / 3):
			}
		}
	})

	return func() {
		overdue.Stop()
		close(ended)
	}
}

// runProbe probes the disk. If the probe times out, the disk is marked as hung until the probe returns. runProbe does
// nothing if another probe is running.
func (w *Watchdog) runProbe() {
	w.mu.Lock()
	if !w.probed.IsZero() {
		w.mu.Unlock()
		return
	}
	w.probed = time.Now()
	hung := w.hung
	w.mu.Unlock()

	late := time.AfterFunc(w.timeout*2/3, func() { close(hung) })
	w.probe()

	w.mu.Lock()
	defer w.mu.Unlock()
	w.probed = time.Time{}
	if !late.Stop() {
		w.hung = make(chan struct{})
	}
}

// hungChan returns a channel that is closed when the disk hangs.
func (w *Watchdog) hungChan() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.hung
}

// IsHung reports whether the disk is currently hung. It never blocks.
func (w *Watchdog) IsHung() bool {
	return chans.IsClosed(w.hungChan())
}

// HasHungFor reports whether the disk has been unresponsive for at least d, which must be longer than the hangTimeout
// passed to Open.
func (w *Watchdog) HasHungFor(d time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.probed.IsZero() && time.Since(w.probed)+w.timeout/3 >= d
}

// RunUnlessHung calls the work function and returns its error. If the disk hangs, RunUnlessHung returns ErrHung, and
// the function keeps running in the background because system calls cannot be cancelled. If the function later succeeds
// and undo is non-nil, undo is called.
func (w *Watchdog) RunUnlessHung(work func() error, undo func()) error {
	if w.IsHung() {
		return ErrHung
	}

	result := make(chan error)
	abandoned := make(chan struct{})
	go func() {
		err := work()
		select {
		case result <- err:
		case <-abandoned:
			if err == nil && undo != nil {
				undo()
			}
		}
	}()

	select {
	case err := <-result:
		return err
	case <-w.hungChan():
		close(abandoned)
		return ErrHung
	}
}
