package connlimit_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/support/connlimit"
)

// When the connection limit is reached, a new connection replaces the connection that has been idle longest (P4).
func TestLimitClosesOldestIdleConnection(t *testing.T) {
	setState := connlimit.ForHTTP(func(net.Conn) []connlimit.Group { return []connlimit.Group{{Limit: 2}} })
	var clients, conns []net.Conn
	connect := func(wantClosed ...int) {
		t.Helper()
		client, raw := net.Pipe()
		clients = append(clients, client)
		conns = append(conns, tls.Server(raw, nil))
		setState(conns[len(conns)-1], http.StateNew)

		var closed []int
		for i, c := range clients {
			if errors.Is(c.SetDeadline(time.Time{}), io.ErrClosedPipe) {
				closed = append(closed, i)
			}
		}
		if !slices.Equal(closed, wantClosed) {
			t.Fatalf("after opening connection %d, closed connections = %v; want %v", len(conns)-1, closed, wantClosed)
		}
	}

	connect()
	connect()
	setState(conns[0], http.StateActive)
	connect(1) // connection 1 is idle because it has not sent a request

	setState(conns[1], http.StateClosed)
	setState(conns[0], http.StateIdle)
	connect(1, 2) // connection 2 has been idle longer than connection 0

	setState(conns[0], http.StateActive)
	setState(conns[3], http.StateActive)
	connect(1, 2, 4) // no connection is idle, so the new connection is closed

	setState(conns[0], http.StateClosed)
	connect(1, 2, 4)
}
