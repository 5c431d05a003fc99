package upstream

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A scope classifies an address by where it is reachable from. Higher scopes are more internal.
type scope int32

const (
	scopePublic scope = iota
	scopePrivate
	scopeLinkLocal // includes cloud metadata services
	scopeHost
)

func (s scope) String() string { return [...]string{"public", "private", "link-local", "loopback"}[s] }

// reservedAddresses lists ranges that are not routed on the internet. Some networks use them as private addresses.
var reservedAddresses = []netip.Prefix{
	netip.MustParsePrefix("100.64.0.0/10"),  // carrier-grade NAT, RFC 6598
	netip.MustParsePrefix("192.0.0.0/24"),   // protocol assignments, RFC 6890
	netip.MustParsePrefix("198.18.0.0/15"),  // benchmarks, RFC 2544
	netip.MustParsePrefix("240.0.0.0/4"),    // future use, RFC 1112
	netip.MustParsePrefix("64:ff9b:1::/48"), // local NAT64, RFC 8215
	netip.MustParsePrefix("fec0::/10"),      // site-local, RFC 3879
}

// nat64 is the well-known NAT64 prefix (RFC 6052). Its addresses embed an IPv4 address in their last four bytes.
var nat64 = netip.MustParsePrefix("64:ff9b::/96")

func scopeOf(ip netip.Addr) scope {
	ip = ip.Unmap().WithZone("")
	if nat64.Contains(ip) {
		ip, _ = netip.AddrFromSlice(ip.AsSlice()[12:])
	}

	switch {
	case ip.IsLoopback(), ip.IsUnspecified(): // a connection to 0.0.0.0 reaches this host
		return scopeHost
	case ip.IsLinkLocalUnicast(), ip.IsMulticast():
		return scopeLinkLocal
	case ip.IsPrivate(), slices.ContainsFunc(reservedAddresses, func(p netip.Prefix) bool { return p.Contains(ip) }):
		return scopePrivate
	}
	return scopePublic
}

// An addressGuard dials connections for one upstream and protects against server-side request forgery (SSRF). The
// upstream controls its redirect targets and token service URL, so the guard rejects any address that is more internal
// than the registry's. A public registry therefore cannot direct requests into this node's network, but a private
// registry can still redirect to private storage.
type addressGuard struct {
	host       hostnet.Network
	registry   string   // the registry's host, without port
	configured []string // "host:port" of proxies and Config.AuthRealm, which are exempt from the check
	least      scope    // scopes up to this one are always allowed

	mu    sync.Mutex
	known bool // whether own has been set
	// own is the most public scope that the registry's address has resolved to. It never becomes more internal, so a
	// registry cannot use DNS rebinding to make the guard allow redirects to internal hosts.
	own scope
}

// newAddressGuard returns the guard for cfg, which must be valid.
func newAddressGuard(cfg Config, proxies *httpproxy.Config) *addressGuard {
	g := &addressGuard{host: cfg.Network}
	for _, text := range []string{proxies.HTTPProxy, proxies.HTTPSProxy, cfg.AuthRealm} {
		if !strings.Contains(text, "://") {
			text = "http://" + text // same default as package httpproxy
		}
		if u, err := url.Parse(text); err == nil && u.Host != "" {
			g.configured = append(g.configured, hostPort(u))
		}
	}

	if u, err := url.Parse(cfg.address()); err == nil {
		g.registry = u.Hostname()
	}
	if cfg.PrivateRedirects {
		g.least = scopePrivate
	}

	return g
}

func hostPort(u *url.URL) string {
	port := u.Port()
	if port == "" {
		port = map[string]string{"http": "80", "https": "443", "socks5": "1080", "socks5h": "1080"}[u.Scheme]
	}
	return net.JoinHostPort(u.Hostname(), port)
}

// dial connects to address if the guard allows the IP address that it resolves to.
func (g *addressGuard) dial(ctx context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timing.UpstreamDial)
	defer cancel()
	return g.host.Dial(ctx, network, address, func(_, resolved string, _ syscall.RawConn) error {
		to, err := netip.ParseAddrPort(resolved)
		if err != nil {
			return err
		}
		return g.check(address, to.Addr())
	})
}

// check returns oci.ErrInternalAddress if ip is more internal than the guard allows. server is the "host:port" that
// resolved to ip. If server is the registry itself, check allows any address and records its scope.
func (g *addressGuard) check(server string, ip netip.Addr) error {
	s := scopeOf(ip)
	host, _, _ := net.SplitHostPort(server) // on error, host is "" and cannot match the registry

	g.mu.Lock()
	defer g.mu.Unlock()

	if strings.EqualFold(host, g.registry) {
		if !g.known || s < g.own {
			g.known = true
			g.own = s
		}
		return nil
	}

	if g.isConfigured(server) {
		return nil
	}
	if s > max(g.own, g.least) {
		return fmt.Errorf("%w: %s has the %s address %s", oci.ErrInternalAddress, server, s, ip)
	}
	return nil
}

func (g *addressGuard) isConfigured(server string) bool {
	return slices.ContainsFunc(g.configured, func(other string) bool { return strings.EqualFold(server, other) })
}

// guardProxy wraps a proxy selection function so that the guard also checks proxied requests. Only IP literals can be
// checked, because the proxy resolves host names.
func (g *addressGuard) guardProxy(choose func(*url.URL) (*url.URL, error)) func(*http.Request) (*url.URL, error) {
	return func(r *http.Request) (*url.URL, error) {
		proxy, err := choose(r.URL)
		if err != nil {
			return nil, err
		}

		dialChecks := proxy == nil && !g.isConfigured(hostPort(r.URL))
		if dialChecks {
			return nil, nil
		}

		if ip, notIP := netip.ParseAddr(r.URL.Hostname()); notIP == nil {
			return proxy, g.check(hostPort(r.URL), ip)
		}
		return proxy, nil
	}
}
