package upstream

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// probeWait is how long after its start a probe is waited for, if it is likely to fail. A client may wait for three in
// a row, at two servers and at its own node, and must get its error within 2 s.
const probeWait = 600 * time.Millisecond

// probePause is the time between two probes of an unreachable upstream, while no request starts one.
const probePause = 5 * time.Second

// A probe is a GET /v2/ that tells an upstream that cannot be reached from one request that is slow or fails. Only one
// runs at a time, and any response of the registry ends it.
type probe struct {
	began   time.Time
	overdue time.Time // from then on, requests fail instead of waiting for it
	cancel  context.CancelFunc
	done    chan struct{} // closed when err is set
	err     error         // nil if the registry has responded
}

// Probe returns oci.ErrUnreachable unless the registry responds within a moment. It is for a node that has learned that
// others cannot reach the upstream, and spares it the timeouts of a request.
func (c *Client) Probe(ctx context.Context) error {
	c.health.noteNeed()
	return c.startProbe(ctx, probeWait).wait(ctx)
}

// checkReachable returns nil at once unless the last probe has failed. Otherwise it waits for a probe.
func (c *Client) checkReachable(ctx context.Context) error {
	if !c.health.isUnreachable() {
		return nil
	}
	return c.Probe(ctx)
}

// CheckSilence returns an error of this node's scope if the first probe is overdue. The upstream may only be slow, so
// the error is for a caller that has other sources.
func (c *Client) CheckSilence(ctx context.Context) error {
	c.health.mu.Lock()
	p, hasFailed := c.health.probe, c.health.nextProbe != nil
	c.health.mu.Unlock()
	if p == nil || hasFailed || p.wait(ctx) == nil {
		return nil
	}
	return c.wrapError(ctx, "wait for a response", &pathError{errNoFirstByte})
}

// watchSilence starts a probe if the registry stays silent, and calls abort if that fails, until stop is called.
func (c *Client) watchSilence(ctx context.Context, abort func(error)) (stop func()) {
	stopped := make(chan struct{})
	timer := time.AfterFunc(c.Patience()/2, func() {
		if c.health.respondedWithin(c.Patience() * 3 / 8) { // more than a pause between two retries
			return
		}
		c.health.noteNeed()
		p := c.startProbe(ctx, c.Patience()*3/2)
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

// startProbe returns the running probe, or starts one that is overdue after wait.
func (c *Client) startProbe(ctx context.Context, wait time.Duration) *probe {
	h := &c.health
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.probe != nil {
		return h.probe
	}
	// It gets as much time as dockerd gives it, and more from an operator who expects a slow upstream.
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

// checkBan updates IsBanned after status 403. It blocks, because the caller would otherwise take a ban of this host for
// the refusal of its content.
func (c *Client) checkBan(ctx context.Context) {
	c.checkingBan.Lock()
	defer c.checkingBan.Unlock()
	if !c.banProbes.Allow() {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.Patience())
	defer cancel()
	_ = c.sendProbe(ctx) // silence is no ban
}

// IsBanned reports whether the upstream refuses every request from this host's address.
func (c *Client) IsBanned() bool {
	c.health.mu.Lock()
	defer c.health.mu.Unlock()
	last := c.health.last[kindPing]
	return last.isProblem() && last.cause == CauseAddress
}

// sendProbe returns the reason why the registry does not respond, or nil if it does.
func (c *Client) sendProbe(ctx context.Context) error {
	resp, err := c.ping(ctx, c.authorizers.Load().anonymous)
	if err == nil {
		discard(resp)
		if resp.StatusCode == http.StatusForbidden {
			c.health.noteProbeProblem("the registry is denying every request from the host (status 403)", CauseAddress)
		}
		return nil
	}
	if path, ok := errors.AsType[*pathError](err); ok {
		return path.cause
	}
	if errors.Is(err, oci.ErrUnavailable) {
		return errNoFirstByte
	}
	return nil // it wants a client certificate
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
