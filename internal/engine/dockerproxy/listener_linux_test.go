package dockerproxy

import (
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
)

// The listener must reject a connection whose owner cannot be determined (P6). A failed lookup returns UID 0, which
// must not be mistaken for root, the only user allowed to connect.
func TestListenerRejectsUnknownSocketOwner(t *testing.T) {
	socket, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	var accepting sync.WaitGroup
	defer accepting.Wait()
	defer socket.Close()

	client, err := net.DialTCP("tcp4", nil, socket.Addr().(*net.TCPAddr))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	// After a half-close, the owner lookup fails but the client can still read the response.
	if err := client.CloseWrite(); err != nil {
		t.Fatal(err)
	}

	listener := &userListener{TCPListener: socket, user: 0, log: slog.New(slog.DiscardHandler)}
	accepting.Go(func() {
		if conn, err := listener.Accept(); err == nil {
			_ = conn.Close()
		}
	})

	if response, err := io.ReadAll(client); !strings.HasPrefix(string(response), "HTTP/1.1 403") {
		t.Errorf("response = %q, %v; want status 403", response, err)
	}
}
