package peers

import (
	"io"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/test/bufconn"
)

func TestIdleConnLimitClosesLeastRecentlyUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newCA(t)
		l := bufconn.Listen(64 << 10)
		serveTLS(t, a, l, io.Discard, func(net.Conn) {}).idle.limit = 2
		var clients []*Network
		for _, id := range []string{"first", "second", "third"} {
			clients = append(clients, tlsNetwork(t, a, id, l))
		}

		for _, i := range []int{0, 1, 0, 2} {
			ping(t, clients[i], "server")
			synctest.Wait()
		}

		for i, wantOpen := range []bool{true, false, true} {
			conn, _ := clients[i].Conn("server")
			if open := conn.main.GetState() == connectivity.Ready; open != wantOpen {
				t.Errorf("connection %d: open = %v; want %v", i, open, wantOpen)
			}
		}

		ping(t, clients[1], "server")
	})
}
