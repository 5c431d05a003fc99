package dockerproxy

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/support/sleep"
)

// A userListener accepts connections from a single local user and counts open connections. Other users are rejected so
// that they cannot access the parent (corporate) proxy with dockerd's credentials.
type userListener struct {
	*net.TCPListener
	user      uint32
	log       *slog.Logger
	logDenial rate.Sometimes
	open      atomic.Int64
}

// Accept returns the next connection from the allowed user. It rejects connections whose owner cannot be determined.
func (l *userListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.AcceptTCP()
		if err != nil {
			return nil, err
		}

		client, server := conn.RemoteAddr().(*net.TCPAddr), conn.LocalAddr().(*net.TCPAddr)
		user, err := socketOwner(client.AddrPort(), server.AddrPort())
		if err == nil && user == l.user {
			l.open.Add(1)
			return &countedConn{conn, sync.OnceFunc(func() { l.open.Add(-1) })}, nil
		}

		l.logDenial.Do(func() {
			l.log.Warn("rejected a connection: only root can use the registry proxy",
				slog.Any("user", user), slog.Any("error", err))
		})
		rejectConnect(conn, http.StatusForbidden, "only root can use the registry proxy")
		_ = conn.Close()
	}
}

// waitUntilIdle blocks until all connections are closed or ctx is done.
func (l *userListener) waitUntilIdle(ctx context.Context) {
	for l.open.Load() > 0 {
		if sleep.For(ctx, 100*time.Millisecond) != nil {
			return
		}
	}
}

type countedConn struct {
	*net.TCPConn
	closed func()
}

func (c *countedConn) Close() error {
	defer c.closed()
	return c.TCPConn.Close()
}
