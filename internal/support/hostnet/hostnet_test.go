package hostnet_test

import (
	"net"
	"net/netip"
	"testing"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// connFrom is a fake connection from the given remote address to [fd00::1]:5947.
type connFrom struct {
	net.Conn
	remote string
}

func tcp(address string) net.Addr { return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(address)) }

func (c connFrom) RemoteAddr() net.Addr { return tcp(c.remote) }
func (c connFrom) LocalAddr() net.Addr  { return tcp("[fd00::1]:5947") }

// IPv6 clients are grouped by /64 prefix, unless they are in the same prefix as this host.
func TestClientNetworkGroupsRemoteIPv6Prefixes(t *testing.T) {
	for remote, want := range map[string]string{
		"[fd00::2]:1":         "fd00::2",
		"[fd00:0:0:1::2]:1":   "fd00:0:0:1::",
		"[::ffff:10.0.0.2]:1": "10.0.0.2",
	} {
		if got := hostnet.ClientNetwork(connFrom{remote: remote}); got.String() != want {
			t.Errorf("ClientNetwork(%s) = %s; want %s", remote, got, want)
		}
	}
}
