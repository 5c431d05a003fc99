package registryapi

import (
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

// NewServer returns an HTTP/1.1 server for handler with the timeouts and limits in cfg. The server closes connections
// above the limit at once, because a waiting client would not fall back to the upstream.
//
// NewServer does not start the server. The caller wraps each listener with Listener, calls Serve and shuts the server
// down.
func NewServer(cfg Config, handler http.Handler, log *slog.Logger) *http.Server {
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	return &http.Server{
		Handler:           handler,
		Protocols:         protocols,
		ReadHeaderTimeout: cfg.ReadHeaderTimeout,
		// Blobs extend this deadline while they make progress. There is no ReadTimeout: it would end long uploads.
		WriteTimeout:                 cfg.FirstByteTimeout + cfg.ClientTimeout,
		IdleTimeout:                  cfg.IdleTimeout,
		MaxHeaderBytes:               cfg.MaxHeaderBytes,
		ErrorLog:                     errorLog(log),
		ConnState:                    limitConnections(cfg.MaxConnections),
		DisableGeneralOptionsHandler: true,
	}
}

// maxPerAddress limits the connections of one remote address.
const maxPerAddress = 256

// limitConnections returns a function for http.Server.ConnState that closes new connections above the limits. limit
// applies to loopback and to remote connections separately; there is also a limit for each remote client. A listener
// that limits would have to wrap the connections, and sendfile would not work.
func limitConnections(limit int) func(net.Conn, http.ConnState) {
	c := &connectionCounter{limit: limit, byAddress: make(map[netip.Addr]int)}
	return func(conn net.Conn, state http.ConnState) {
		switch state {
		case http.StateNew:
			if !c.open(conn) {
				_ = conn.Close()
			}
		case http.StateClosed, http.StateHijacked:
			c.close(conn)
		}
	}
}

// connectionCounter counts the open connections, including refused ones until the server has closed them. Connections
// over loopback have their own limit, so that remote clients cannot lock out the host's own engine.
type connectionCounter struct {
	limit int

	mu        sync.Mutex
	loopback  int
	remote    int
	byAddress map[netip.Addr]int // remote connections by client network
}

// open counts a new connection. It returns false when the connection exceeds c.limit, which applies to loopback and remote
// connections separately, or when a remote client exceeds maxPerAddress. The connection is counted even then, so the caller
// must call close in both cases.
func (c *connectionCounter) open(conn net.Conn) bool {
	loopback, from := OnLoopback(conn.LocalAddr()), clientNetwork(conn)
	c.mu.Lock()
	defer c.mu.Unlock()
	if loopback {
		c.loopback++
		return c.loopback <= c.limit
	}
	c.remote++
	if !from.IsValid() {
		return c.remote <= c.limit
	}
	c.byAddress[from]++
	return c.remote <= c.limit && c.byAddress[from] <= maxPerAddress
}

// close removes a closed connection from the counts. It does not close conn.
func (c *connectionCounter) close(conn net.Conn) {
	loopback, from := OnLoopback(conn.LocalAddr()), clientNetwork(conn)
	c.mu.Lock()
	defer c.mu.Unlock()
	if loopback {
		c.loopback--
		return
	}
	c.remote--
	if !from.IsValid() {
		return
	}
	c.byAddress[from]--
	if c.byAddress[from] == 0 {
		delete(c.byAddress, from)
	}
}

// clientNetwork returns the client's address as access.Network groups it, or the zero Addr when the connection is not
// TCP.
func clientNetwork(conn net.Conn) netip.Addr {
	tcp, ok := conn.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return netip.Addr{}
	}
	return access.Network(tcp.AddrPort().Addr())
}

// Limits for log entries about failed connections, in entries per second and at once. Remote clients cause these
// entries and must not fill the disk.
const (
	errorLogRate  = 0.1
	errorLogBurst = 20
)

// limitedLog writes the error log of an http.Server to a slog.Logger, with a rate limit.
type limitedLog struct {
	log     *slog.Logger
	limit   *rate.Limiter
	skipped atomic.Int64 // lines since the last logged one
}

// errorLog returns a logger for http.Server.ErrorLog.
func errorLog(to *slog.Logger) *log.Logger {
	return log.New(&limitedLog{log: to, limit: rate.NewLimiter(errorLogRate, errorLogBurst)}, "", 0)
}

// Write logs one line of the HTTP server's error log. A panic is always logged, as an error. Other lines are logged as
// warnings up to a rate limit; lines above the limit are only counted. Write never fails.
func (f *limitedLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	switch {
	case strings.HasPrefix(text, "http: panic"): // a bug in this program
		f.log.Error("panic in the registry API", slog.String("error", text))
	case f.limit.Allow():
		f.log.Warn("connection to the registry API failed", slog.String("error", text), slog.Int64("skipped", f.skipped.Swap(0)))
	default:
		f.skipped.Add(1)
	}
	return len(line), nil
}
