package wire

import (
	"io"
	"net/http"
	"time"
)

// LimitBody sets a read deadline for an unwanted request body, and closes the connection after the response.
func LimitBody(w http.ResponseWriter, r *http.Request, timeout time.Duration) {
	if r.ContentLength == 0 {
		return
	}
	w.Header().Set("Connection", "close")
	// Setting a deadline fails only with a test's ResponseRecorder.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(timeout))
}

// maxDrainedBody limits the bytes that are read from a rejected body.
const maxDrainedBody = 16 << 20

// DrainBody reads the rest of a rejected body after the response was sent. Many clients send the whole body before they
// read the response. If the server closed the connection earlier, they would not get it.
func DrainBody(w http.ResponseWriter, r *http.Request) {
	if w.Header().Get("Connection") != "close" || r.Header.Get("Expect") != "" {
		return
	}
	_ = http.NewResponseController(w).Flush()
	_, _ = io.CopyN(io.Discard, r.Body, maxDrainedBody)
}
