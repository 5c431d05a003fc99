package progress

import (
	"context"
	"sync"
	"time"
)

// A Watchdog cancels a context when a Meter shows no progress.
type Watchdog struct {
	meter  *Meter
	cancel context.CancelCauseFunc
	cause  error

	mu      sync.Mutex
	timeout time.Duration // 0 while the Watchdog is paused
	timer   *time.Timer
}

// Watch starts a Watchdog and returns a context that carries m. If m shows no progress within timeout (see
// Report.Deadline), the context is cancelled with the given cause. The timeout runs from m's last progress, so the
// caller must call Record before Watch. The caller must also stop the Watchdog when done.
func (m *Meter) Watch(ctx context.Context, timeout time.Duration, cause error) (context.Context, *Watchdog) {
	w := &Watchdog{meter: m, cause: cause, timeout: timeout}
	ctx, w.cancel = context.WithCancelCause(With(ctx, m))
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(w.untilCheck(), w.check)
	return ctx, w
}

// untilCheck returns the delay before the next deadline check. The delay never exceeds the timeout, because the
// deadline can move earlier when a request completes. The caller must hold mu.
func (w *Watchdog) untilCheck() time.Duration {
	return min(w.timeout, time.Until(w.meter.Report().Deadline(w.timeout)))
}

func (w *Watchdog) check() {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.timeout == 0 {
		return
	}
	if left := w.untilCheck(); left > 0 {
		w.timer.Reset(left)
		return
	}
	w.cancel(w.cause)
}

// Pause suspends the timeout until Restart is called.
func (w *Watchdog) Pause() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timeout = 0
	w.timer.Stop()
}

// Restart begins a new wait, with a new timeout.
func (w *Watchdog) Restart(timeout time.Duration) {
	w.meter.Record()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timeout = timeout
	w.timer.Reset(timeout)
}

// Stop stops the Watchdog and cancels its context.
func (w *Watchdog) Stop() {
	w.Pause()
	w.cancel(nil)
}
