package upstream

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// HedgeDelay returns how long a request to the upstream may go unanswered before the farm also tries from another node.
// The delay is 4 s by default. It grows with Config.Timeout, so that a slow upstream is not flooded with requests.
func (g *registry) HedgeDelay() time.Duration { return g.cfg.Timeout / 15 }

// UnresponsiveFor returns how long the upstream has left this node's requests unanswered, including cancelled requests.
// It returns 0 if no recent request is unanswered.
func (g *registry) UnresponsiveFor() time.Duration { return g.health.unresponsiveFor() }

// roundTrip sends one HTTP request. It leaves the interpretation of the registry's status code to the caller.
func (a *authorizer) roundTrip(ctx context.Context, req *http.Request) (*http.Response, error) {
	used := a.registry.transports.Load()
	sent := a.registry.sendHedged(ctx, used.forIdentity(a), req)
	if isUntrusted(sent.err) {
		// The CA may have been renewed. Reload the certificates and retry if they have changed.
		if current := a.registry.refreshCAs(used); current != used {
			sent = a.registry.sendHedged(ctx, current.forIdentity(a), req)
		}
	}

	if a.lacksCertificate && sent.wantsCertificate() {
		sent.abandon()
		return nil, fmt.Errorf("%w: registry requires a client certificate", oci.ErrUnauthorized)
	}
	if sent.err != nil {
		return nil, sent.failure(ctx)
	}
	if sent.resp.StatusCode == http.StatusProxyAuthRequired {
		discard(sent.resp)
		return nil, &connError{errors.New("the proxy requires authentication")}
	}

	a.registry.counters.responses.Add(1)
	if sent.resp.StatusCode == http.StatusTooManyRequests {
		a.registry.counters.tooManyRequests.Add(1)
	}
	return sent.resp, nil
}

// An attempt is one HTTP request on one connection.
type attempt struct {
	connected  atomic.Bool
	mayBeStale atomic.Bool // a NAT gateway may have dropped the connection
	wasIdle    atomic.Bool // the connection came from the pool
	cancel     context.CancelFunc
	done       chan struct{} // closed when resp and err are set
	resp       *http.Response
	err        error
}

// sendHedged sends req and returns the attempt whose result should be used. If a reused connection is slow to respond,
// a NAT gateway may have dropped it, so sendHedged races a second attempt on a new connection.
func (g *registry) sendHedged(ctx context.Context, conns *pool, req *http.Request) *attempt {
	first := g.startAttempt(ctx, conns, req)
	if !g.seemsStale(first) {
		return first.wait()
	}

	conns.closeIdle() // the other idle connections are probably stale too
	second := g.startAttempt(ctx, conns, req)
	select {
	case <-first.done:
		if first.err != nil {
			return second.wait()
		}
	case <-second.done:
		if ctx.Err() != nil || second.isConclusive() {
			first.abandon()
			return second
		}
	}

	second.abandon()
	return first.wait()
}

// seemsStale waits until an attempt is overdue, and reports whether its connection may have been dropped. The first
// request on an early connection usually gets more time, because a slow upstream is the more likely cause.
func (g *registry) seemsStale(a *attempt) bool {
	if a.finishesWithin(g.HedgeDelay() / 2) {
		return false
	}
	if a.mayBeStale.Load() {
		return true
	}
	return a.wasIdle.Load() && !a.finishesWithin(g.HedgeDelay()*3/2)
}

func (a *attempt) finishesWithin(timeout time.Duration) bool {
	select {
	case <-a.done:
		return true
	case <-time.After(timeout):
		return false
	}
}

func (g *registry) startAttempt(ctx context.Context, conns *pool, req *http.Request) *attempt {
	a := &attempt{done: make(chan struct{})}
	ctx, a.cancel = context.WithCancel(ctx)
	req = req.WithContext(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		// If a reused connection fails, net/http calls GetConn again and replays the request. It stops only when a new
		// connection fails, so close the idle connections to limit the replays (P17).
		GetConn: func(string) {
			if isReplay := a.connected.Swap(false); isReplay {
				conns.closeIdle()
			}
		},
		GotConn: func(info httptrace.GotConnInfo) {
			a.connected.Store(true)
			// Ignore the idle time for manifests, because repeating such a request counts against rate limits.
			isOld := info.IdleTime > g.HedgeDelay() && !strings.Contains(req.URL.Path, "/manifests/")
			a.mayBeStale.Store(markUsed(info.Conn) || isOld)
			a.wasIdle.Store(info.WasIdle)
		},
	}))

	if req.GetBody != nil {
		req.Body, _ = req.GetBody() // cannot fail: the body is in memory
	}

	g.counters.requests.Add(1)
	g.health.recordRequest()

	go func() {
		defer close(a.done)
		a.resp, a.err = conns.roundTrip(req) //nolint:bodyclose // the caller or abandon closes it
		if a.err == nil && a.resp.StatusCode != http.StatusProxyAuthRequired {
			g.health.recordResponse(sameOrigin(req.URL, g.base))
		}
	}()

	return a
}

func (a *attempt) wait() *attempt {
	<-a.done
	return a
}

func (a *attempt) abandon() {
	a.cancel()
	if a.wait().err == nil {
		_ = a.resp.Body.Close()
	}
}

// isConclusive reports whether the second attempt of a hedged request has a final result, so that the first can be
// abandoned. A busy upstream may reject the second connection while serving the first, so 429, 5xx and non-timeout
// connection errors are not final.
func (a *attempt) isConclusive() bool {
	if a.err != nil {
		return isTimeout(a.err)
	}
	return a.resp.StatusCode != http.StatusTooManyRequests && a.resp.StatusCode < http.StatusInternalServerError
}

// failure returns the error for an attempt that got no response. The error normally has oci.ScopeNode, so that another
// node can try. A timeout on an established connection yields oci.ErrUpstreamFailed instead, because by then another
// node has also tried (see HedgeDelay).
func (a *attempt) failure(ctx context.Context) error {
	cause := context.Cause(ctx)
	switch {
	case cause != nil && a.connected.Load():
		return fmt.Errorf("%w: %w", oci.ErrUpstreamFailed, cause)
	case cause != nil:
		return &connError{cause}
	case isTimeout(a.err):
		return &connError{fmt.Errorf("%w: %v", errNoFirstByte, a.err)} //nolint:errorlint // not the caller's deadline
	case isUntrusted(a.err), errors.Is(a.err, oci.ErrInternalAddress):
		return &connError{a.err}
	}
	return &transient{error: &connError{a.err}}
}

func isUntrusted(err error) bool {
	_, ok := errors.AsType[*tls.CertificateVerificationError](err)
	return ok
}

func isTimeout(err error) bool {
	network, ok := errors.AsType[net.Error](err)
	return ok && network.Timeout()
}

// wantsCertificate reports whether the server appears to require a client certificate. Servers signal this with a TLS
// alert or, like nginx, with status 400.
func (a *attempt) wantsCertificate() bool {
	if a.err == nil {
		return a.resp.StatusCode == http.StatusBadRequest
	}
	failure, ok := errors.AsType[*net.OpError](a.err)
	return ok && failure.Op == "remote error"
}
