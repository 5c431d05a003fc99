package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// minFirstRead is the minimum timeout for the first read. It lets a caller receive data that has already arrived, even
// if the caller starts reading after the first-byte deadline has passed.
const minFirstRead = time.Second

// scannedBytes is the length of the start of a response in which a virus scanner may hold or trickle the data.
const scannedBytes = 1 << 20

// failedScanCost is the number of additional retries that a response uses up if it still stalls after the longer wait
// for a scanner. Without it, a permanent stall would take four times as long to fail.
const failedScanCost = 3

// A response is a successful (200 or 206) upstream response. Reads enforce the stall timeout, the minimum rate and the
// rate limits. It holds a request slot until closed.
type response struct {
	header http.Header
	status int
	length int64 // body length, or -1 if unknown

	client      *Client
	ctx         context.Context //nolint:containedctx // Read has no context parameter
	cancel      context.CancelCauseFunc
	src         io.Reader
	release     func()
	operation   string
	firstByteBy time.Time
	meter       *progress.Meter // from the caller's context
	expectsScan bool            // see stallLimit

	timer       *time.Timer
	received    int64
	notBefore   time.Time     // earliest time that the rate limits allow another read
	windowWait  time.Duration // time spent in reads since the minimum rate was last checked
	windowBytes int64         // bytes received in that time
	err         error         // sticky read error
}

// Read returns io.EOF only after the full declared length. It returns oci.ErrUnavailable if the body is truncated, is
// too long or stalls.
func (a *response) Read(p []byte) (int, error) {
	if a.err != nil || len(p) == 0 {
		return 0, a.err
	}

	// Wait out the rate limit delay incurred by the previous read. Waiting before a read rather than after it avoids
	// delaying data that has already arrived.
	if wait := time.Until(a.notBefore); wait > 0 && sleep.For(a.ctx, wait) != nil {
		a.err = a.readError(context.Cause(a.ctx))
		return 0, a.err
	}

	for _, l := range a.client.limits {
		p = p[:min(len(p), l.Burst())]
	}
	began := time.Now()
	a.startStallTimer(began)
	n, err := a.src.Read(p)
	a.timer.Stop()

	a.checkMinimumRate(n, time.Since(began))
	a.count(n)
	a.err = a.readError(err)

	if n > 0 {
		return n, nil
	}
	return 0, a.err
}

// stallLimit returns how long the body may stall. A virus scanner holds back the start of every response, so each
// reconnect would restart its scan. If the previous response looked like that, the start of this response therefore
// gets the full Config.Timeout. It must not get longer, because peers that wait for the download would give up.
func (a *response) stallLimit() time.Duration {
	cfg := &a.client.cfg
	if a.expectsScan && a.received < scannedBytes {
		return max(cfg.StallTimeout, cfg.Timeout)
	}
	return cfg.StallTimeout
}

// stalledAtStart reports whether the response was abandoned because its first bytes stalled or arrived too slowly.
func (a *response) stalledAtStart() bool {
	return a.received < scannedBytes && errors.Is(a.err, errStalled)
}

func (a *response) startStallTimer(now time.Time) {
	timeout := min(a.stallLimit(), a.client.cfg.Timeout)
	if a.received == 0 {
		timeout = max(a.firstByteBy.Sub(now), minFirstRead)
	}
	if a.timer == nil {
		a.timer = time.AfterFunc(timeout, func() { a.cancel(errStalled) })
		return
	}
	a.timer.Reset(timeout)
}

const minBytesPerSecond = 1024

// checkMinimumRate cancels the request if its rate falls below minBytesPerSecond, averaged over twice stallLimit.
func (a *response) checkMinimumRate(n int, took time.Duration) {
	if a.received > 0 { // exclude the time to first byte
		a.windowWait += took
	}
	a.windowBytes += int64(n)
	if a.windowWait < 2*a.stallLimit() {
		return
	}

	if a.windowBytes < int64(a.windowWait.Seconds()*minBytesPerSecond) {
		a.cancel(errStalled)
	}
	a.windowWait = 0
	a.windowBytes = 0
}

// count records n received bytes and charges them to the rate limits.
func (a *response) count(n int) {
	a.received += int64(n)
	a.client.counters.bytes.Add(int64(n))

	now := time.Now()
	for _, l := range a.client.limits {
		if until := now.Add(l.ReserveN(now, n).DelayFrom(now)); until.After(a.notBefore) {
			a.notBefore = until
		}
	}

	if n > 0 {
		a.meter.Record()
		a.meter.Add(progress.Report{LastProgress: a.notBefore})
	}
}

// readError converts the result of the underlying read into the error that Read reports. It also counts a failure if
// the body is too long, truncated or stalled.
func (a *response) readError(err error) error {
	cause := context.Cause(a.ctx)
	switch {
	case a.length >= 0 && a.received > a.length:
		err = fmt.Errorf("the response is longer than its declared length of %d bytes", a.length)
	case err == nil:
		return nil
	case err == io.EOF && a.received >= a.length:
		return io.EOF
	case cause == errStalled: //nolint:errorlint // only this reader's own error, not one from the caller's context
		err = errStalled
		if a.received == 0 {
			err = fmt.Errorf("%w: %w", errStalled, errNoFirstByte)
		}
	case cause != nil: // the caller's context is done, or Close was called
		return fmt.Errorf("%s at %s: %w", a.operation, a.client.cfg.Name, cause)
	case err == io.EOF:
		err = io.ErrUnexpectedEOF
	}

	a.client.counters.failures.Add(1)
	scope := oci.ErrUnavailable
	if errors.Is(err, errNoFirstByte) { // the full request timeout has elapsed
		scope = oci.ErrUpstreamFailed
	}
	return fmt.Errorf("%s at %s: after %d bytes: %w: %w", a.operation, a.client.cfg.Name, a.received, scope, err)
}

// Close releases the request slot. It also closes the connection unless the body was fully read. It is safe to call
// Close more than once, or concurrently with Read.
func (a *response) Close() error {
	a.cancel(errClosed)
	a.release()
	return nil
}

// readAll reads the whole body and closes the response. It returns oci.ErrTooLarge if the body exceeds limit bytes.
func (a *response) readAll(limit int64) ([]byte, error) {
	defer func() { _ = a.Close() }()
	if a.length <= limit {
		raw, err := io.ReadAll(io.LimitReader(a, limit+1))
		if int64(len(raw)) <= limit {
			return raw, err
		}
	}
	return nil, fmt.Errorf("%s at %s: %w: the limit is %d bytes",
		a.operation, a.client.cfg.Name, oci.ErrTooLarge, limit)
}
