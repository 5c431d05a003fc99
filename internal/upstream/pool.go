package upstream

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/recent"
)

// A pool opens a burst of up to preconnectBurst early connections, and then one per preconnectInterval.
const (
	preconnectBurst    = 8
	preconnectInterval = time.Second
)

// A pool is an HTTP connection pool that can open connections before they are needed (ADR 47). It retires its
// connections when a server has moved to another address.
type pool struct {
	transport   atomic.Pointer[http.Transport] // see retireAll
	moves       *moveWatcher
	preconnects *rate.Limiter
	// cdn is the origin that served the last redirected blob, or nil. Each pool has its own, so that the redirect
	// target of an anonymous request never receives the farm's client certificate.
	cdn atomic.Pointer[url.URL]

	mu    sync.Mutex
	conns map[string]int // open and pending connections, by dialTarget.address
}

// A dialTarget is a context value that describes the request for which the transport dials.
type dialTarget struct {
	address string // the server's "host:port", even if the transport dials a proxy
	onDial  func() // may be nil
}

type dialTargetKey struct{}

// newPool returns a pool that takes ownership of transport. It uses host to look up the servers' names.
func newPool(transport *http.Transport, host hostnet.Network) *pool {
	p := &pool{
		preconnects: rate.NewLimiter(rate.Every(preconnectInterval), preconnectBurst),
		conns:       map[string]int{},
	}
	p.transport.Store(transport)
	p.moves = &moveWatcher{host: host, moved: p.retireAll, included: recent.NewSet[string](moveWatchTTL)}

	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		target, _ := ctx.Value(dialTargetKey{}).(dialTarget)
		p.addConns(target.address, 1)
		if target.onDial != nil {
			target.onDial()
		}

		conn, err := dial(ctx, network, address)
		if err != nil {
			p.addConns(target.address, -1)
			return nil, err
		}

		unwatch := p.moves.watch(ctx, conn, target.address, address)
		release := sync.OnceFunc(func() {
			unwatch()
			p.addConns(target.address, -1)
		})
		return &pooledConn{Conn: conn, release: release}, nil
	}

	return p
}

func (p *pool) roundTrip(req *http.Request) (*http.Response, error) {
	address := hostPort(req.URL)
	if req.Context().Value(blobStorageKey{}) == nil {
		p.moves.included.Add(address)
	}

	ctx := context.WithValue(req.Context(), dialTargetKey{}, dialTarget{address: address})
	return p.transport.Load().RoundTrip(req.WithContext(ctx))
}

// preconnect starts to open an early connection to target's host, unless the pool already has a connection to it. It
// sends no request and does not wait for the network. It does nothing if target is nil or does not use HTTPS.
//
// net/http has no API for this purpose. However, if a request is cancelled after its dial has begun, the transport
// finishes connecting and keeps the connection. This also applies the usual proxy settings and address checks.
func (p *pool) preconnect(ctx context.Context, target *url.URL) {
	if target == nil || target.Scheme != "https" {
		return
	}

	address := hostPort(target)
	others := p.addConns(address, 1) - 1 // excludes concurrent calls until the dial has been counted
	defer p.addConns(address, -1)
	if others > 0 || !p.preconnects.Allow() {
		return
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ctx = context.WithValue(ctx, dialTargetKey{}, dialTarget{address: address, onDial: cancel})
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		// In rare cases, a connection is ready before the cancellation takes effect. Only closing that connection
		// prevents the transport from sending the request.
		GotConn: func(info httptrace.GotConnInfo) {
			cancel()
			_ = info.Conn.Close()
		},
	})

	if resp, err := p.transport.Load().RoundTrip(newRequest(http.MethodHead, target).WithContext(ctx)); err == nil {
		_ = resp.Body.Close()
	}
}

// addConns adds delta to the number of connections to address, and returns the new number.
func (p *pool) addConns(address string, delta int) int {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.conns[address] += delta
	if p.conns[address] == 0 {
		delete(p.conns, address)
	}
	return p.conns[address]
}

// closeIdle closes the idle connections and cancels pending early connections.
func (p *pool) closeIdle() { p.transport.Load().CloseIdleConnections() }

// retireAll makes later requests use new connections. It replaces the transport, because a busy connection would
// otherwise return to the pool. The old transport closes such a connection when its response ends.
func (p *pool) retireAll() { p.transport.Swap(p.transport.Load().Clone()).CloseIdleConnections() }

// A pooledConn is a connection that its pool counts until it is closed.
type pooledConn struct {
	net.Conn
	release func()
	used    atomic.Bool
}

func (c *pooledConn) Close() error {
	c.release()
	return c.Conn.Close()
}

// markUsed records that conn carries a request, and reports whether it has carried one before. In contrast, net/http
// reports even the first use of an early connection as a reuse.
func markUsed(conn net.Conn) (wasUsed bool) {
	if encrypted, ok := conn.(*tls.Conn); ok {
		return markUsed(encrypted.NetConn()) // an HTTPS proxy adds a second TLS layer
	}
	pooled, ok := conn.(*pooledConn)
	return ok && pooled.used.Swap(true)
}
