package registryapi

import (
	"log"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/support/connlimit"
)

// NewServer returns an HTTP/1.1 server for handler with the timeouts and limits in cfg.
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
		// Blob responses extend the write deadline as long as they make progress. ReadTimeout is not set, because it
		// would abort long uploads.
		WriteTimeout:                 cfg.FirstByteTimeout + cfg.ClientTimeout,
		IdleTimeout:                  cfg.IdleTimeout,
		MaxHeaderBytes:               cfg.MaxHeaderBytes,
		ErrorLog:                     errorLog(log),
		ConnContext:                  withConn,
		ConnState:                    connlimit.ForHTTP(cfg.groupsOf),
		DisableGeneralOptionsHandler: true,
	}
}

const maxPerAddress = 256

// groupsOf returns the connection limits that apply to conn. Loopback connections have a separate limit, so that remote
// clients cannot lock out the local container engine.
func (c Config) groupsOf(conn net.Conn) []connlimit.Group {
	if OnLoopback(conn.LocalAddr()) {
		return []connlimit.Group{{Name: "loopback", Limit: c.MaxConnections}}
	}
	remote := connlimit.Group{Name: "remote", Limit: c.MaxConnections}
	tcp, ok := conn.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return []connlimit.Group{remote}
	}
	return []connlimit.Group{{Name: auth.Network(tcp.AddrPort().Addr()).String(), Limit: maxPerAddress}, remote}
}

// Logging of failed connections is rate-limited so that remote clients cannot fill the disk. errorLogRate is in lines
// per second.
const (
	errorLogRate  = 0.1
	errorLogBurst = 20
)

// limitedLog writes the error log of an http.Server to a slog.Logger, with a rate limit.
type limitedLog struct {
	log     *slog.Logger
	limit   *rate.Limiter
	skipped atomic.Int64 // lines dropped since the last logged line
}

func errorLog(to *slog.Logger) *log.Logger {
	return log.New(&limitedLog{log: to, limit: rate.NewLimiter(errorLogRate, errorLogBurst)}, "", 0)
}

// Write logs one line from the HTTP server's error log. Panics are always logged as errors. Other lines are logged as
// warnings, or dropped and counted if they exceed the rate limit. Write never fails.
func (f *limitedLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	switch {
	case strings.HasPrefix(text, "http: panic"): // indicates a bug, so never drop it
		f.log.Error("panic in the registry API", slog.String("error", text))
	case f.limit.Allow():
		f.log.Warn("connection to the registry API failed", slog.String("error", text),
			slog.Int64("skipped", f.skipped.Swap(0)))
	default:
		f.skipped.Add(1)
	}
	return len(line), nil
}
