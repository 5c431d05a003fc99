package peers_test

import (
	"errors"
	"net"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A node sends requested pieces on accepted connections. Without a limit on unsent bytes, the kernel takes whole pieces
// immediately, and the node accepts more uploads than its link can carry.
func TestSocketOptionsApplyToAcceptedConnections(t *testing.T) {
	listener, err := hostnet.OS{}.Listen(t.Context(), "tcp", "127.0.0.1:0", peers.SocketOptions)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	dialed, err := peers.Dialer(hostnet.OS{})(t.Context(), listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = dialed.Close() }()

	accepted, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = accepted.Close() }()

	got, want := tcpOptionsOf(t, accepted), tcpOptionsOf(t, dialed)
	if got != want || got.maxUnsent <= 0 {
		t.Errorf("accepted connection has options %+v; want %+v, with a positive limit", got, want)
	}
}

type tcpOptions struct {
	maxUnsent  int
	congestion string
}

func tcpOptionsOf(t *testing.T, c net.Conn) (options tcpOptions) {
	t.Helper()
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}

	var unsentErr, congestionErr error
	err = raw.Control(func(fd uintptr) {
		options.maxUnsent, unsentErr = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT)
		options.congestion, congestionErr = unix.GetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION)
	})
	if err := errors.Join(err, unsentErr, congestionErr); err != nil {
		t.Fatal(err)
	}
	return options
}
