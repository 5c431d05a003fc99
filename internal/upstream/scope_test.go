package upstream

import (
	"net/netip"
	"strings"
	"testing"

	"golang.org/x/net/http/httpproxy"
)

// By default, a registry may direct the client only to addresses that are at least as public as its own address.
func TestAddressGuardBlocksTargetsLessPublicThanRegistry(t *testing.T) {
	cfg := Default()
	cfg.URL = "https://registry.example"
	cfg.AuthRealm = "https://auth.example/token"
	private := cfg
	private.PrivateRedirects = true

	for name, c := range map[string]struct {
		cfg      Config
		registry string // registry's IP address
		want     string // address scopes that the registry may redirect to
	}{
		"public":                            {cfg, "203.0.113.7", "public"},
		"public, private redirects allowed": {private, "203.0.113.7", "public private"},
		"private":                           {cfg, "192.168.1.7", "public private"},
		"link-local":                        {cfg, "fe80::7", "public private link-local"},
		"loopback":                          {cfg, "::1", "public private link-local loopback"},
	} {
		g := newAddressGuard(c.cfg, &httpproxy.Config{HTTPProxy: c.cfg.Proxy})
		if err := g.check("registry.example:443", netip.MustParseAddr(c.registry)); err != nil {
			t.Errorf("%s: connection to the registry was blocked: %v", name, err)
		}

		var got strings.Builder
		for _, address := range []string{"198.51.100.1", "10.0.0.1", "169.254.169.254", "::ffff:127.0.0.1"} {
			ip := netip.MustParseAddr(address)
			if g.check("cdn.example:443", ip) == nil {
				got.WriteString(" " + scopeOf(ip).String())
			}
			if err := g.check("auth.example:443", ip); err != nil {
				t.Errorf("%s: connection to the configured token service was blocked: %v", name, err)
			}
		}

		err := g.check("auth.example:22", netip.MustParseAddr("127.0.0.1"))
		if err == nil && c.want != "public private link-local loopback" {
			t.Errorf("%s: connection to port 22 on the token service's host was allowed; want it blocked", name)
		}
		if got.String() != " "+c.want {
			t.Errorf("%s: allowed address scopes =%s; want %s", name, got.String(), c.want)
		}
	}

	moved := newAddressGuard(cfg, &httpproxy.Config{})
	for _, address := range []string{"203.0.113.7", "127.0.0.1"} {
		if err := moved.check("registry.example:443", netip.MustParseAddr(address)); err != nil {
			t.Errorf("connection to the registry at %s was blocked: %v", address, err)
		}
	}
	if err := moved.check("cdn.example:443", netip.MustParseAddr("127.0.0.1")); err == nil {
		t.Error("connection to a loopback CDN was allowed after DNS rebinding of a public registry; want it blocked")
	}

	for address, want := range map[string]scope{
		"0.0.0.0":         scopeHost,
		"127.9.9.9":       scopeHost,
		"100.64.0.1":      scopePrivate,
		"fd00::1":         scopePrivate,
		"172.31.0.1":      scopePrivate,
		"172.32.0.1":      scopePublic,
		"2001:db8::1":     scopePublic,
		"::ffff:10.0.0.1": scopePrivate,
	} {
		if got := scopeOf(netip.MustParseAddr(address)); got != want {
			t.Errorf("scopeOf(%s) = %v; want %v", address, got, want)
		}
	}
}
