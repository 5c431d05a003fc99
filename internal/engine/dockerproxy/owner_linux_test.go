package dockerproxy

import (
	"net"
	"os"
	"testing"
)

// The kernel attributes a closed socket to root, so a user could send a request and close before the check.
func TestOnlyAnOpenSocketHasAnOwner(t *testing.T) {
	listener, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()
	conn, err := net.Dial("tcp4", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	client, server := conn.LocalAddr().(*net.TCPAddr).AddrPort(), conn.RemoteAddr().(*net.TCPAddr).AddrPort()
	if user, err := socketOwner(client, server); err != nil || int(user) != os.Geteuid() {
		t.Errorf("owner of an open socket = %d, %v; want %d", user, err, os.Geteuid())
	}
	if user, err := socketOwner(server, server); err == nil {
		t.Errorf("owner of a connection that does not exist, from a listener's port = %d; want an error", user)
	}
	_ = conn.Close()
	if user, err := socketOwner(client, server); err == nil {
		t.Errorf("owner of a closed socket = %d; want an error", user)
	}
}
