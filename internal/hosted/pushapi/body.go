package pushapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"sync"
	"time"
)

const (
	// minRate is the minimum upload rate, in bytes per minute.
	minRate = 1 << 20
	// The upload rate is measured over slowWindow. A request fails after slowWindows consecutive windows below minRate.
	slowWindow  = time.Minute
	slowWindows = 3
	// deadlineStep is the minimum interval between read deadline updates, to keep small reads cheap.
	deadlineStep = time.Second
	// idleThreshold is how long a client can go without sending data before it is presumed to be disconnected.
	idleThreshold = 2 * time.Second
)

// Errors that abort reading a request body.
var (
	errTooSlow     = errors.New("the client is sending data too slowly")
	errUploadTaken = errors.New("another request has taken over the upload")
)

// requestBody wraps a push request's body to enforce an idle timeout and a minimum rate. Only time spent waiting for
// the client counts toward these limits.
type requestBody struct {
	source  io.Reader
	control *http.ResponseController
	timeout time.Duration // idle timeout

	windowWait      time.Duration // time spent waiting for the client in this window
	windowBytes     int64         // bytes received in this window
	slowWindowCount int           // consecutive windows below minRate
	done            bool          // the whole body was read

	mu           sync.Mutex
	deadlineSet  time.Time // when the deadline was last updated
	waitingSince time.Time // start of the pending read, or zero if there is none
	interrupted  bool
}

func (h *Handler) body(w http.ResponseWriter, r *http.Request) *requestBody {
	return &requestBody{
		source:  r.Body,
		control: http.NewResponseController(w),
		timeout: h.cfg.ClientTimeout,
		done:    r.ContentLength == 0,
	}
}

// Read implements io.Reader. It returns errTooSlow if the client is idle or too slow, and errUploadTaken after
// interrupt is called.
func (b *requestBody) Read(p []byte) (int, error) {
	if b.done {
		return 0, io.EOF
	}

	begin := time.Now()
	if err := b.extendDeadline(begin); err != nil {
		return 0, err
	}

	n, err := b.source.Read(p)
	b.endWait()

	switch {
	case err == io.EOF && !b.end():
		err = errUploadTaken
	case err == io.EOF:
	case err != nil:
		err = b.readError(err)
	case b.tooSlow(int64(n), time.Since(begin)):
		err = fmt.Errorf("%w: received fewer than %d bytes per minute", errTooSlow, minRate)
	}

	return n, err
}

// extendDeadline restarts the idle timeout at the beginning of a read. It returns errUploadTaken if interrupt has been
// called.
func (b *requestBody) extendDeadline(now time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.interrupted {
		return errUploadTaken
	}

	b.waitingSince = now
	if now.Sub(b.deadlineSet) >= deadlineStep {
		b.deadlineSet = now
		_ = b.control.SetReadDeadline(now.Add(b.timeout)) // fails only with a test's ResponseRecorder
	}
	return nil
}

func (b *requestBody) endWait() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waitingSince = time.Time{}
}

// isIdle reports whether the client has sent nothing for idleThreshold.
func (b *requestBody) isIdle() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return !b.waitingSince.IsZero() && time.Since(b.waitingSince) >= idleThreshold
}

// end marks the body as complete and clears the read deadline. If interrupt has already expired the deadline, end does
// nothing and returns false. The caller must then close the connection, because net/http would mistake the expired
// deadline for a client disconnect.
func (b *requestBody) end() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.interrupted {
		return false
	}
	b.done = true
	_ = b.control.SetReadDeadline(time.Time{})
	return true
}

// interrupt makes pending and future reads fail with errUploadTaken by expiring the read deadline. It may be called
// concurrently with Read. It does nothing once the body is complete, because an expired deadline could cancel the next
// request on the connection.
func (b *requestBody) interrupt() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.done {
		return
	}
	b.interrupted = true
	_ = b.control.SetReadDeadline(time.Unix(1, 0))
}

// readError converts a read error to errUploadTaken after an interrupt, or to errTooSlow after a timeout.
func (b *requestBody) readError(err error) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.interrupted:
		return errUploadTaken
	case errors.Is(err, os.ErrDeadlineExceeded):
		return fmt.Errorf("%w: no data received for %v", errTooSlow, b.timeout)
	}
	return fmt.Errorf("read request: %w", err)
}

// tooSlow records a read of n bytes and its duration. It reports whether the rate has been below minRate for
// slowWindows consecutive windows.
func (b *requestBody) tooSlow(n int64, waited time.Duration) bool {
	b.windowBytes += n
	b.windowWait += waited
	if b.windowWait < slowWindow {
		return false
	}

	if float64(b.windowBytes) < minRate*b.windowWait.Minutes() {
		b.slowWindowCount++
	} else {
		b.slowWindowCount = 0
	}

	b.windowBytes = 0
	b.windowWait = 0
	return b.slowWindowCount >= slowWindows
}
