package hub

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// response is an http.ResponseWriter that applies faults, and counts and throttles blob data.
type response struct {
	http.ResponseWriter
	hub    *Hub
	ctx    context.Context //nolint:containedctx // http.ResponseWriter methods cannot take the request context as a parameter
	q      request
	faults []*activeFault

	fromCDN bool // CDN responses omit Docker-Content-Digest

	started   bool
	body      bool  // whether the status is 200 or 206, which enables body faults
	pos       int64 // blob offset of the next byte to write
	sent      int64 // body bytes written
	remaining int64 // bytes left before a fault truncates the body; -1 means no limit
	slowLink  *networkLink
}

func (h *Hub) newResponse(w http.ResponseWriter, r *http.Request, q request) *response {
	return &response{ResponseWriter: w, hub: h, ctx: r.Context(), q: q, remaining: -1}
}

// applyHeaderFaults applies the faults that take effect before the headers are sent, and stores the other faults in
// a.faults. It returns false if a fault has already written the response.
func (a *response) applyHeaderFaults(r *http.Request, matched []*activeFault) bool {
	a.faults = append(a.faults, matched...)

	if f := findFault(matched, Delay); f != nil {
		a.wait(f, f.Wait)
	}
	if f := findFault(matched, SlowSeek); f != nil {
		var offset int64
		if _, err := fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-", &offset); err == nil && offset > 0 {
			a.wait(f, time.Duration(float64(offset)/float64(f.Rate)*float64(time.Second)))
		}
	}
	if f := findFault(matched, Hang); f != nil {
		a.wait(f, 0)
	}

	if findFault(matched, Reset) != nil {
		abort()
	}
	if findFault(matched, NoRange) != nil || findFault(matched, NoLength) != nil {
		r.Header.Del("Range")
	}

	if findFault(matched, LoginPage) != nil {
		a.Header().Set("Content-Type", "text/html; charset=utf-8")
		a.Header().Set("Content-Length", strconv.Itoa(len(loginPage)))
		_, _ = io.WriteString(a.ResponseWriter, loginPage)
		return false
	}
	if findFault(matched, Nowhere) != nil {
		http.Redirect(a.ResponseWriter, r, a.hub.publicURL(registryEndpoint, r)+"/nowhere",
			http.StatusTemporaryRedirect)
		return false
	}

	if f := findFault(matched, Slow); f != nil {
		a.slowLink = newNetworkLink(f.Rate)
	}

	f := findFault(matched, Status)
	if f == nil {
		return true
	}
	if f.Wait > 0 {
		a.Header().Set("Retry-After", strconv.Itoa(int(f.Wait.Round(time.Second)/time.Second)))
	}
	writeError(a.ResponseWriter, f.Status, errorCode(f.Status), "fault on demand")
	return false
}

const loginPage = "<!DOCTYPE html>\n<html><head><title>Log in</title></head><body>Please log in.</body></html>\n"

// wait blocks until f is cleared or d has elapsed. If d is zero, there is no timeout. It aborts the response if the
// client disconnects or the Hub is closed.
func (a *response) wait(f *activeFault, d time.Duration) {
	var timeout <-chan time.Time
	if d > 0 {
		timer := time.NewTimer(d)
		defer timer.Stop()
		timeout = timer.C
	}

	select {
	case <-f.cleared:
	case <-timeout:
	case <-a.ctx.Done():
		abort()
	}
}

// abort closes the connection without completing the response.
func abort() { panic(http.ErrAbortHandler) }

// start runs just before the headers are sent. It records the body's starting offset and applies the faults that modify
// headers.
func (a *response) start(code int) {
	a.body = code == http.StatusOK || code == http.StatusPartialContent
	if code == http.StatusPartialContent {
		_, _ = fmt.Sscanf(a.Header().Get("Content-Range"), "bytes %d-", &a.pos)
	}
	if f := findFault(a.faults, WrongTotal); f != nil && code == http.StatusPartialContent {
		part, total, _ := strings.Cut(a.Header().Get("Content-Range"), "/")
		if n, err := strconv.ParseInt(total, 10, 64); err == nil {
			a.Header().Set("Content-Range", part+"/"+strconv.FormatInt(n+f.At, 10))
		}
	}

	if a.fromCDN {
		a.Header().Del("Docker-Content-Digest")
	}
	if findFault(a.faults, NoRange) != nil {
		a.Header().Del("Accept-Ranges")
	}

	if !a.body {
		return
	}
	if findFault(a.faults, NoLength) != nil {
		a.Header().Del("Content-Length")
		a.Header().Del("Accept-Ranges")
	}
	if link := a.Header().Get("Link"); a.hub.cfg.TagCursors && a.q.kind == Tags && link != "" {
		a.Header().Set("Link", cursorLinkHeader(link))
	}

	f := findFault(a.faults, WrongLength)
	if f == nil {
		f = findFault(a.faults, WrongHeader)
	}
	if f == nil {
		return
	}

	length, err := strconv.ParseInt(a.Header().Get("Content-Length"), 10, 64)
	if err != nil {
		return
	}
	advertised := max(length+f.At, 0)
	a.Header().Set("Content-Length", strconv.FormatInt(advertised, 10))
	if advertised < length {
		a.remaining = advertised
	}
}

// finish pads the body if a WrongLength fault increased Content-Length.
func (a *response) finish() {
	f := findFault(a.faults, WrongLength)
	if f == nil || f.At <= 0 || !a.body || a.q.method == http.MethodHead {
		return
	}
	_, _ = a.Write([]byte(strings.Repeat("x", int(f.At))))
}

// writeSome writes the next chunk of p and returns the number of bytes consumed. Data beyond the end of a truncated
// body is discarded.
func (a *response) writeSome(p []byte) (int, error) {
	if a.remaining == 0 {
		return len(p), nil
	}
	if a.remaining > 0 && int64(len(p)) > a.remaining {
		p = p[:a.remaining]
	}

	p = p[:a.nextWriteSize(len(p))]
	if err := a.waitForRate(len(p)); err != nil {
		return 0, err
	}

	p = a.applyFlips(p)
	a.count(int64(len(p)))
	n, err := a.ResponseWriter.Write(p)
	a.advance(int64(n), int64(len(p)))
	return n, err
}

// count adds n blob bytes to the statistics. Call it before writing, so that the statistics include everything the
// client has received.
func (a *response) count(n int64) {
	if a.isBlobBody() {
		a.hub.stats.blobWritten(a.q.ref, n)
	}
}

// advance moves the body position forward by the n bytes just written. The counted argument is the number of bytes
// previously passed to count. After a short write, advance subtracts the unwritten bytes from the statistics.
func (a *response) advance(n, counted int64) {
	a.pos += n
	a.sent += n
	if a.remaining > 0 {
		a.remaining -= n
	}
	a.count(n - counted)
}

// nextWriteSize limits a write of n bytes so that it does not exceed maxWrite or cross a CutAt or HangAt offset. At a
// CutAt offset it aborts the response, and at a HangAt offset it blocks.
func (a *response) nextWriteSize(n int) int {
	if !a.body {
		return n
	}

	for _, f := range a.faults {
		if f.Do != CutAt && f.Do != HangAt {
			continue
		}
		switch {
		case a.pos == f.At:
			a.flush()
			if f.Do == CutAt {
				abort()
			}
			a.wait(f, f.Wait)
		case a.pos < f.At && f.At-a.pos < int64(n):
			n = int(f.At - a.pos)
		}
	}

	return min(a.applyScan(n), a.maxWrite())
}

// applyScan applies the Hold and Trickle faults, which imitate a virus scanner. It blocks until the next write is due,
// and returns how many of the n bytes may be written.
func (a *response) applyScan(n int) int {
	if f := findFault(a.faults, Hold); f != nil && a.sent <= f.At {
		if a.sent < f.At {
			return int(min(int64(n), f.At-a.sent))
		}
		a.flush()
		a.wait(f, f.Wait)
	}

	if f := findFault(a.faults, Trickle); f != nil && a.sent < f.Rate*int64(f.Wait/time.Second) {
		a.flush()
		a.wait(f, time.Second)
		return int(min(int64(n), f.Rate))
	}
	return n
}

// applyFlips returns p, or a corrupted copy if a FlipAt fault falls within it.
func (a *response) applyFlips(p []byte) []byte {
	for _, f := range a.faults {
		if f.Do == FlipAt && a.body && f.At >= a.pos && f.At < a.pos+int64(len(p)) {
			p = append([]byte(nil), p...)
			p[f.At-a.pos] ^= 0xff
		}
	}
	return p
}

// ReadFrom implements io.ReaderFrom. It uses sendfile where possible, but copies through Write if a fault affects the
// body.
func (a *response) ReadFrom(src io.Reader) (int64, error) {
	if !a.started {
		a.WriteHeader(http.StatusOK)
	}
	if a.hasBodyFault() {
		return a.copyThrough(src)
	}

	limited, ok := src.(*io.LimitedReader)
	if !ok {
		limited = &io.LimitedReader{R: src, N: 1<<63 - 1}
	}

	var total int64
	for limited.N > 0 {
		step := min(limited.N, int64(a.maxWrite()))
		if err := a.waitForRate(int(step)); err != nil {
			return total, err
		}

		a.count(step)
		n, err := io.Copy(a.ResponseWriter, &io.LimitedReader{R: limited.R, N: step})
		a.advance(n, step)
		total += n
		limited.N -= n
		if err != nil || n < step {
			return total, err
		}
	}
	return total, nil
}

// hasBodyFault reports whether any fault modifies or interrupts the body.
func (a *response) hasBodyFault() bool {
	for _, f := range a.faults {
		switch f.Do {
		case CutAt, HangAt, Hold, Trickle, FlipAt, WrongLength, WrongHeader, NoLength:
			return true
		}
	}
	return false
}

// Unwrap returns the server's ResponseWriter for http.ResponseController.
func (a *response) Unwrap() http.ResponseWriter { return a.ResponseWriter }

func (a *response) WriteHeader(code int) {
	if !a.started && code >= 200 {
		a.started = true
		a.start(code)
	}
	a.ResponseWriter.WriteHeader(code)
	if a.body && findFault(a.faults, NoLength) != nil {
		a.flush() // stop net/http from adding Content-Length to a short body
	}
}

func (a *response) Write(p []byte) (int, error) {
	if !a.started {
		a.WriteHeader(http.StatusOK)
	}

	total := 0
	for total < len(p) {
		n, err := a.writeSome(p[total:])
		total += n
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

func (a *response) flush() { _ = http.NewResponseController(a.ResponseWriter).Flush() }

func (a *response) copyThrough(src io.Reader) (int64, error) {
	return io.CopyBuffer(struct{ io.Writer }{a}, struct{ io.Reader }{src}, make([]byte, 64<<10))
}
