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

// P4.
func TestAtTheLimitTheOldestIdleConnectionIsClosed(t *testing.T) {
	setState := connlimit.ForHTTP(func(net.Conn) []connlimit.Group { return []connlimit.Group{{Limit: 2}} })
	var clients, conns []net.Conn
	connect := func(wantClosed ...int) {
		t.Helper()
		client, raw := net.Pipe()
		clients, conns = append(clients, client), append(conns, tls.Server(raw, nil))
		setState(conns[len(conns)-1], http.StateNew)
		var closed []int
		for i, c := range clients {
			if errors.Is(c.SetDeadline(time.Time{}), io.ErrClosedPipe) {
				closed = append(closed, i)
			}
		}
		if !slices.Equal(closed, wantClosed) {
			t.Fatalf("after connection %d, these are closed: %v; want %v", len(conns)-1, closed, wantClosed)
		}
	}
	connect()
	connect()
	setState(conns[0], http.StateActive)
	connect(1) // has sent no request
	setState(conns[1], http.StateClosed)
	setState(conns[0], http.StateIdle)
	connect(1, 2) // idle for longer than 0
	setState(conns[0], http.StateActive)
	setState(conns[3], http.StateActive)
	connect(1, 2, 4) // none is idle
	setState(conns[0], http.StateClosed)
	connect(1, 2, 4)
}
