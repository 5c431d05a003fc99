package adminserver

import (
	"net"
	"net/netip"
	"strings"
	"testing"
)

func TestAllowedHosts(t *testing.T) {
	specific := newAllowedHosts(Config{
		Listen: []string{"127.0.0.3:5080", "10.0.0.5:5080", "node.lan:5080"},
		Hosts:  []string{"p2pd.svc"},
	})
	wildcard := newAllowedHosts(Config{Listen: []string{"0.0.0.0:5080"}})

	for _, row := range []struct {
		host                       string
		wantSpecific, wantWildcard bool
	}{
		{"localhost", true, true},
		{"LOCALHOST:1", true, true},
		{"127.0.0.1:5080", true, true},
		{"127.0.0.3", true, true},
		{"[::1]:5080", true, true},
		{"[::1]", true, true},
		{"[::ffff:127.0.0.1]:5080", true, true},
		{"10.0.0.5:5080", true, true},
		{"10.0.0.6:5080", false, true},
		{"node.lan:5080", true, false},
		{"p2pd.svc:5080", true, false},
		{"", false, false},
		{"evil.example", false, false},
		{"evil.example:5080", false, false},
		{"127.0.0.1.evil.example:5080", false, false},
		{"localhost.evil.example", false, false},
		{"localhost:5080:5080", false, false},
		{"[localhost", false, false},
		{"::1", false, false},
	} {
		if got := specific.allow(row.host); got != row.wantSpecific {
			t.Errorf("Host header %q allowed = %v when listening on specific addresses; want %v",
				row.host, got, row.wantSpecific)
		}
		if got := wildcard.allow(row.host); got != row.wantWildcard {
			t.Errorf("Host header %q allowed = %v when listening on all addresses; want %v",
				row.host, got, row.wantWildcard)
		}
	}
}

// FuzzHostHeader checks that a loopback listener accepts only localhost and loopback addresses in the Host header.
func FuzzHostHeader(f *testing.F) {
	for _, seed := range []string{
		"localhost", "127.0.0.1:5080", "[::1]:1", "[fe80::1%eth0]:2", "evil.example", "a:b:c", "[", "]", "",
	} {
		f.Add(seed)
	}

	hosts := newAllowedHosts(Config{Listen: []string{"127.0.0.1:5080"}})
	f.Fuzz(func(t *testing.T, host string) {
		if !hosts.allow(host) {
			return
		}

		name, _, err := net.SplitHostPort(host)
		if err != nil {
			name = strings.Trim(host, "[]")
		}
		addr, err := netip.ParseAddr(name)
		if !strings.EqualFold(name, "localhost") && (err != nil || !addr.Unmap().WithZone("").IsLoopback()) {
			t.Errorf("Host header %q was accepted; want it rejected because %q is not a loopback host", host, name)
		}
	})
}
