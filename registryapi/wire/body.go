package wire

import (
	"io"
	"net/http"
	"time"
)

// LimitBody limits the time spent reading a request body that the handler will not use. If r has a body, it sets a read
// deadline and arranges for the connection to close after the response.
func LimitBody(w http.ResponseWriter, r *http.Request, timeout time.Duration) {
	if r.ContentLength == 0 {
		return
	}
	w.Header().Set("Connection", "close")
	// Setting a deadline fails only with a test's ResponseRecorder.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(timeout))
}

const maxDrainedBody = 16 << 20

// DrainBody discards the rest of a rejected request's body after the response has been written. Many clients send the
// whole body before reading, and would miss the response if the server closed the connection early.
func DrainBody(w http.ResponseWriter, r *http.Request) {
	if w.Header().Get("Connection") != "close" || r.Header.Get("Expect") != "" {
		return
	}
	_ = http.NewResponseController(w).Flush()
	_, _ = io.CopyN(io.Discard, r.Body, maxDrainedBody)
}
