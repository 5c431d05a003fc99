package node

import (
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
)

// An addressListener is a stub listener that implements only Addr.
type addressListener struct {
	net.Listener

	address string
}

func (b addressListener) Addr() net.Addr {
	a := netip.MustParseAddrPort(b.address)
	return &net.TCPAddr{IP: a.Addr().AsSlice(), Port: int(a.Port()), Zone: a.Addr().Zone()}
}

func TestRegistryCertificateNamesCoverAllListeners(t *testing.T) {
	own := []netip.Addr{
		netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("10.0.0.5"), netip.MustParseAddr("fd00::5"),
	}
	cfg := Default(t.TempDir())
	cfg.Registry.Hosts = []string{"registry.lan"}
	cfg.Registry.Listen = []string{"node.lan:5000", "10.0.0.5:5000", "[fe80::1%eth0]:5000", ":5000"}

	for _, row := range []struct {
		listeners []string
		want      string
	}{
		{[]string{"127.0.0.1:5000", "[::1]:5000"}, ""},
		{[]string{"127.0.0.1:5000", "10.0.0.9:5000"}, "localhost registry.lan farm.internal node.lan 10.0.0.9"},
		{[]string{"[fe80::1%eth0]:5000"}, "localhost registry.lan farm.internal node.lan fe80::1"},
		{[]string{"[::]:5000"}, "localhost registry.lan farm.internal node.lan 127.0.0.1 10.0.0.5 fd00::5"},
		{
			[]string{"0.0.0.0:5000", "10.0.0.5:5001"},
			"localhost registry.lan farm.internal node.lan 10.0.0.5 127.0.0.1 fd00::5",
		},
	} {
		var listeners []net.Listener
		for _, address := range row.listeners {
			listeners = append(listeners, addressListener{address: address})
		}

		got, omitted := registryNames(cfg, listeners, own)
		if strings.Join(got, " ") != row.want || len(omitted) != 0 {
			t.Errorf("certificate names for listeners %v = %v with %v omitted; want %v with nothing omitted",
				row.listeners, got, omitted, row.want)
		}
	}

	many := make([]netip.Addr, 40)
	for i := range many {
		many[i] = netip.AddrFrom4([4]byte{10, 1, 0, byte(i)})
	}

	got, omitted := registryNames(cfg,
		[]net.Listener{addressListener{address: "0.0.0.0:5000"}, addressListener{address: "10.0.0.9:5000"}}, many)
	if len(got) != maxRegistryNames || len(got)+len(omitted) != 40+5 || !slices.Contains(got, "10.0.0.9") {
		t.Errorf("registryNames() kept %d of 45 names and omitted %d: %v; want %d kept, including 10.0.0.9",
			len(got), len(omitted), got, maxRegistryNames)
	}
}
