package hub

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	registryEndpoint endpointName = iota
	authEndpoint
	cdnEndpoint
	endpointCount = 3
)

func (n endpointName) String() string { return [endpointCount]string{"registry", "auth", "cdn"}[n] }

func (l *listener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if l.endpoint.hub.isDown(l.endpoint) {
			resetConn(c)
			continue
		}

		l.endpoint.hub.stats.connections.Add(1)
		counted := &conn{Conn: c, endpoint: l.endpoint}
		l.endpoint.mu.Lock()
		l.endpoint.conns[counted] = struct{}{}
		l.endpoint.mu.Unlock()
		return counted, nil
	}
}

var _ io.ReaderFrom = (*conn)(nil)

func (c *conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.endpoint.hub.stats.read.Add(int64(n))
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	written := &c.endpoint.hub.stats.written[c.endpoint.name]
	written.Add(int64(len(p)))
	n, err := c.Conn.Write(p)
	written.Add(int64(n - len(p)))
	return n, err
}

func (c *conn) ReadFrom(src io.Reader) (int64, error) {
	var expected int64
	if limited, ok := src.(*io.LimitedReader); ok && limited.N <= maxUnlimitedWrite {
		expected = limited.N
	}

	written := &c.endpoint.hub.stats.written[c.endpoint.name]
	written.Add(expected)
	n, err := io.Copy(c.Conn, src)
	written.Add(n - expected)
	return n, err
}

func (c *conn) Close() error {
	c.endpoint.mu.Lock()
	delete(c.endpoint.conns, c)
	c.endpoint.mu.Unlock()
	return c.Conn.Close()
}

// endpointName identifies the registry, the token service or the CDN.
type endpointName int

type endpoint struct {
	hub      *Hub
	name     endpointName
	roles    [endpointCount]bool
	addr     net.Addr
	external bool // the caller supplied the listener, so it cannot be reopened
	server   *http.Server
	wg       sync.WaitGroup // tracks the serving goroutine and each connection

	mu          sync.Mutex
	ln          net.Listener // nil while the port is closed
	placeholder *placeholder // reserves the port while it is closed
	conns       map[*conn]struct{}
	closed      bool
}

// newEndpoint returns an endpoint that uses the given listener, or listens on address if the listener is nil.
func (h *Hub) newEndpoint(name endpointName, given net.Listener, address string) (*endpoint, error) {
	e := &endpoint{hub: h, name: name, external: given != nil, ln: given, conns: map[*conn]struct{}{}}
	e.roles[name] = true

	if given == nil {
		ln, err := h.cfg.Network.Listen(context.Background(), "tcp", address, nil)
		if err != nil {
			return nil, fmt.Errorf("start %s listener: %w", name, err)
		}
		e.ln = ln
	}
	e.addr = e.ln.Addr()

	e.server = &http.Server{
		Handler:           http.HandlerFunc(e.serveHTTP),
		ReadHeaderTimeout: time.Minute,
		ErrorLog:          slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
		ConnState:         e.connState,
	}
	if h.cfg.TLS != nil {
		e.server.TLSConfig = h.cfg.TLS.Clone()
	}
	return e, nil
}

// start accepts connections on ln in a goroutine until ln is closed.
func (e *endpoint) start(ln net.Listener) {
	e.wg.Add(1)
	counted := &listener{Listener: ln, endpoint: e}
	go func() {
		defer e.wg.Done()
		if e.hub.cfg.TLS != nil {
			_ = e.server.ServeTLS(counted, "", "")
			return
		}
		_ = e.server.Serve(counted)
	}()
}

// connState counts connections, so that close can wait for their goroutines.
func (e *endpoint) connState(_ net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		e.wg.Add(1)
	case http.StateClosed, http.StateHijacked:
		e.wg.Done()
	}
}

func (e *endpoint) resetAll() {
	e.mu.Lock()
	open := make([]*conn, 0, len(e.conns))
	for c := range e.conns {
		open = append(open, c)
	}
	e.mu.Unlock()

	for _, c := range open {
		resetConn(c.Conn)
	}
}

// resetConn closes a connection with a TCP reset.
func resetConn(c net.Conn) {
	if tcp, ok := c.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = c.Close()
}

// closePort closes the listener and resets all connections. New connections are refused until openPort.
func (e *endpoint) closePort() {
	e.mu.Lock()
	ln := e.ln
	e.ln = nil
	e.mu.Unlock()

	if ln != nil {
		_ = ln.Close()
	}
	e.resetAll()

	if _, isSocket := ln.(*net.TCPListener); !isSocket {
		return
	}
	reserved := reservePort(e.addr)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.closed || e.ln != nil {
		reserved.release()
		return
	}
	e.placeholder = reserved
}

// openPort reopens a port that closePort closed. It fails if the address is no longer available.
func (e *endpoint) openPort() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.ln != nil || e.closed {
		return nil
	}

	e.placeholder.release()
	e.placeholder = nil

	ln, err := e.hub.cfg.Network.Listen(context.Background(), "tcp", e.addr.String(), nil)
	if err != nil {
		return fmt.Errorf("open the %s again: %w", e.name, err)
	}

	e.ln = ln
	e.start(ln)
	return nil
}

// close stops the endpoint and waits for its goroutines.
func (e *endpoint) close() {
	e.mu.Lock()
	e.closed = true
	e.placeholder.release()
	ln := e.ln
	e.ln = nil
	e.mu.Unlock()

	_ = e.server.Close()
	if ln != nil {
		_ = ln.Close()
	}
	e.wg.Wait()
}

func (e *endpoint) scheme() string {
	if e.hub.cfg.TLS != nil {
		return "https"
	}
	return "http"
}

// listener counts connections, and resets them while a Down fault is active.
type listener struct {
	net.Listener
	endpoint *endpoint
}

// conn is a net.Conn that counts the bytes read and written. It counts bytes before writing them, so the statistics
// always include everything that a client has received.
type conn struct {
	net.Conn
	endpoint *endpoint
}

// CloseWrite shuts down the writing side of the connection. net/http calls it to close connections gracefully.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
