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
	// minRate is the lowest accepted rate of an upload, in bytes per slowWindow.
	minRate = 1 << 20
	// The rate of an upload is measured over slowWindow. The upload ends after slowWindows windows in a row below the
	// minimum.
	slowWindow  = time.Minute
	slowWindows = 3
	// deadlineStep is the shortest time between two changes of the read deadline, so that small reads do not each set
	// it.
	deadlineStep = time.Second
	// silentAfter is the time without a byte after which a client may have lost its connection.
	silentAfter = 2 * time.Second
)

// Reasons for which a request body is not read to its end.
var (
	errTooSlow     = errors.New("the client is sending data too slowly")
	errUploadTaken = errors.New("another request has taken over the upload")
)

// requestBody reads the body of a push. Read fails when the client sends nothing for a while, or too little for
// minutes. Only the time spent waiting for the client counts.
type requestBody struct {
	source  io.Reader
	control *http.ResponseController
	timeout time.Duration // longest time without a byte

	windowWait      time.Duration // time spent waiting for the client in this window
	windowBytes     int64         // bytes received in this window
	slowWindowCount int           // windows in a row below the minimum
	ended           bool          // the whole body was read

	mu           sync.Mutex
	deadlineSet  time.Time // time of the last change of the deadline
	waitingSince time.Time // start of the current wait for the client; zero: none
	interrupted  bool
}

// body returns the body of r with the limits in h.cfg.
func (h *Handler) body(w http.ResponseWriter, r *http.Request) *requestBody {
	return &requestBody{
		source: r.Body, control: http.NewResponseController(w), timeout: h.cfg.ClientTimeout,
		ended: r.ContentLength == 0,
	}
}

// Read reads the next bytes from the client. It returns errTooSlow for a silent or slow client, and errUploadTaken
// after interrupt.
func (b *requestBody) Read(p []byte) (int, error) {
	if b.ended {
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

// extendDeadline gives the client another b.timeout, starting at now, to send a byte. It records the start of the wait
// for isSilent. After interrupt it returns errUploadTaken.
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

// endWait records that Read no longer waits for the client.
func (b *requestBody) endWait() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waitingSince = time.Time{}
}

// isSilent reports whether the client has sent nothing for silentAfter.
func (b *requestBody) isSilent() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return !b.waitingSince.IsZero() && time.Since(b.waitingSince) >= silentAfter
}

// end marks the body as complete and removes the read deadline. It returns false when interrupt was called before. The
// caller must then close the connection: the server keeps reading to detect that the client disconnects, and mistakes
// the expired deadline of interrupt for that.
func (b *requestBody) end() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.interrupted {
		return false
	}
	b.ended = true
	_ = b.control.SetReadDeadline(time.Time{})
	return true
}

// interrupt makes the current and all further reads fail with errUploadTaken. It does nothing after the end of the
// body: the connection may already serve the next request of its client, which a deadline would cancel. Other
// goroutines may call it.
func (b *requestBody) interrupt() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ended {
		return
	}
	b.interrupted = true
	_ = b.control.SetReadDeadline(time.Unix(1, 0))
}

// readError converts an error of the connection into the one that Read returns: errUploadTaken when another request has
// interrupted this one, errTooSlow when the deadline has expired, or else err with a prefix.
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

// tooSlow adds n bytes, which took the time waited to arrive, to the current time window. It returns true when the rate
// was below minRate in slowWindows windows in a row.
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
	b.windowBytes, b.windowWait = 0, 0
	return b.slowWindowCount >= slowWindows
}
