package upstream

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// probeWait is how long requests wait for a probe when the upstream is believed to be unreachable. The wait is measured
// from the start of the probe. It is short because a pull must fail within 2 s, even if three nodes probe in turn.
const probeWait = 600 * time.Millisecond

// probeInterval is the interval between background probes of an unreachable upstream.
const probeInterval = 5 * time.Second

// A probe is a GET /v2/ that distinguishes an unreachable upstream from a single slow or failed request. Only one probe
// runs at a time, and any response from the registry completes it.
type probe struct {
	began   time.Time
	overdue time.Time // when requests stop waiting for the probe and fail
	cancel  context.CancelFunc
	done    chan struct{} // closed when err is set
	err     error         // nil if the registry has responded
}

// Probe returns oci.ErrUnreachable unless the registry responds promptly. If other nodes have already failed to reach
// the upstream, calling Probe first avoids waiting for a full request timeout.
func (c *Client) Probe(ctx context.Context) error {
	c.health.recordDemand()
	return c.startProbe(ctx, probeWait).wait(ctx)
}

func (c *Client) checkReachable(ctx context.Context) error {
	if !c.health.isUnreachable() {
		return nil
	}
	return c.Probe(ctx)
}

// CheckResponsive waits for the running probe, if any, and returns an error with oci.ScopeNode if the probe fails or is
// overdue. If the upstream is already marked as unreachable, it returns nil and leaves the check to the request itself.
//
// An upstream that is merely slow can also cause an error, so call CheckResponsive only when another source is
// available.
func (c *Client) CheckResponsive(ctx context.Context) error {
	c.health.mu.Lock()
	p := c.health.probe
	hasFailed := c.health.nextProbe != nil
	c.health.mu.Unlock()

	if p == nil || hasFailed || p.wait(ctx) == nil {
		return nil
	}
	return c.wrapError(ctx, "wait for a response", &connError{errNoFirstByte})
}

// watchResponsive starts a probe if the registry is unresponsive, and calls abort if the probe fails before stop is
// called.
func (c *Client) watchResponsive(ctx context.Context, abort func(error)) (stop func()) {
	stopped := make(chan struct{})
	timer := time.AfterFunc(c.HedgeDelay()/2, func() {
		if c.health.respondedWithin(c.HedgeDelay() * 3 / 8) { // long enough to span a pause between retries
			return
		}

		c.health.recordDemand()
		p := c.startProbe(ctx, c.HedgeDelay()*3/2)
		select {
		case <-stopped:
		case <-p.done:
			if p.err != nil {
				abort(p.err)
			}
		}
	})

	return func() {
		timer.Stop()
		close(stopped)
	}
}

// startProbe returns the running probe, starting one if necessary. The wait argument determines when a new probe
// becomes overdue.
func (c *Client) startProbe(ctx context.Context, wait time.Duration) *probe {
	h := &c.health
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.probe != nil {
		return h.probe
	}

	// Allow the probe at least AuthTimeout, which by default is as long as dockerd would wait. Allow longer if the
	// operator has raised Timeout for a slow upstream.
	timeout := max(c.cfg.AuthTimeout, c.cfg.Timeout/4)
	ctx = context.WithoutCancel(ctx)
	limited, cancel := context.WithTimeoutCause(ctx, timeout, errNoFirstByte)

	now := time.Now()
	p := &probe{began: now, overdue: now.Add(wait + 2*h.probeTime), cancel: cancel, done: make(chan struct{})}
	h.probe = p

	go func() {
		defer cancel()
		h.endProbe(p, c.sendProbe(limited), func() { c.startProbe(ctx, probeWait) })
	}()
	return p
}

// checkBan probes the upstream after a 403 to determine whether this host is banned (see IsBanned). It blocks until the
// result is known, so that the caller does not mistake a ban for a permission error.
func (c *Client) checkBan(ctx context.Context) {
	c.checkingBan.Lock()
	defer c.checkingBan.Unlock()
	if !c.banProbes.Allow() {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.HedgeDelay())
	defer cancel()
	_ = c.sendProbe(ctx) // sendProbe records a 403 as a ban; other failures are irrelevant
}

// IsBanned reports whether the upstream rejects every request from this host's address.
func (c *Client) IsBanned() bool {
	c.health.mu.Lock()
	defer c.health.mu.Unlock()
	last := c.health.last[kindPing]
	return last.isProblem() && last.cause == CauseAddress
}

// sendProbe requests /v2/. It returns nil if the registry responds with any status, and otherwise the cause of the
// failure.
func (c *Client) sendProbe(ctx context.Context) error {
	resp, err := c.ping(ctx, c.authorizers.Load().anonymous)
	if err == nil {
		discard(resp)
		if resp.StatusCode == http.StatusForbidden {
			c.health.recordProbeProblem("the registry is denying every request from the host (status 403)",
				CauseAddress)
		}
		return nil
	}

	if path, ok := errors.AsType[*connError](err); ok {
		return path.cause
	}
	if errors.Is(err, oci.ErrUnavailable) {
		return errNoFirstByte
	}
	return nil // the registry responded, but requires a client certificate
}

// wait returns nil if the registry responds before the probe is overdue.
func (p *probe) wait(ctx context.Context) error {
	overdue := time.NewTimer(time.Until(p.overdue))
	defer overdue.Stop()

	select {
	case <-p.done:
		return p.err
	case <-overdue.C:
		return unreachableError(errNoFirstByte)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func unreachableError(cause error) error {
	return fmt.Errorf("%w: %w", oci.ErrUnreachable, cause)
}
