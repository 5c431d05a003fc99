package dockerproxy

import (
	"net"
	"os"
	"testing"
)

// Looking up the owner of a closed socket must fail, because the kernel attributes closed sockets to root. Otherwise,
// any user could impersonate root by sending a request and closing the socket before the lookup.
func TestSocketOwnerLookupRequiresOpenSocket(t *testing.T) {
	listener, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	conn, err := net.Dial("tcp4", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	client := conn.LocalAddr().(*net.TCPAddr).AddrPort()
	server := conn.RemoteAddr().(*net.TCPAddr).AddrPort()

	if user, err := socketOwner(client, server); err != nil || int(user) != os.Geteuid() {
		t.Errorf("socketOwner(open socket) = %d, %v; want %d", user, err, os.Geteuid())
	}
	if user, err := socketOwner(server, server); err == nil {
		t.Errorf("socketOwner(nonexistent connection from a listening port) = %d; want an error", user)
	}

	_ = conn.Close()
	if user, err := socketOwner(client, server); err == nil {
		t.Errorf("socketOwner(closed socket) = %d; want an error", user)
	}
}
