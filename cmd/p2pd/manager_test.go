package main

import (
	"net"
	"strings"
	"testing"
	"time"
)

// A socket inherited from systemd must be reused even if it reports a different address from the configured address, as
// [::] does on a host without IPv6. This test configures localhost for a socket that reports 127.0.0.1.
func TestListenReusesInheritedSocket(t *testing.T) {
	m := &serviceManager{socket: "systemd", timer: time.NewTimer(time.Hour)}
	inherited, err := m.newListener(t.Context(), "tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	actual := inherited.Addr().String()
	m.sockets = map[string]*net.TCPListener{actual: inherited.(*net.TCPListener)}
	defer m.closeSockets()

	address := strings.Replace(actual, "127.0.0.1", "localhost", 1)
	l, err := m.listen(t.Context(), "tcp4", address)
	if err != nil {
		t.Fatal(err)
	}
	_ = l.Close()

	if len(m.sockets) != 1 || m.sockets[address] != inherited {
		t.Errorf("sockets after listen(%s) = %v; want only the inherited socket", address, m.sockets)
	}
}
