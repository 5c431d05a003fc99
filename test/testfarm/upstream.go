package testfarm

import (
	"crypto/tls"
	"log/slog"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
)

// An Upstream is an additional mock registry with its own host and public address.
type Upstream struct {
	*hub.Hub
	Name   string
	Host   *simnet.Host
	CAFile string
}

// AddUpstream starts a registry with the given DNS name and a CDN at "cdn."+name. change may be nil.
func (f *Farm) AddUpstream(name string, change func(*hub.Config)) *Upstream {
	f.t.Helper()
	f.upstreams++
	host := f.Network.AddHost(netip.AddrFrom4([4]byte{203, 0, 113, byte(1 + f.upstreams)}))
	cdn := "cdn." + name
	f.Network.SetName(name, host.IP())
	f.Network.SetName(cdn, host.IP())

	tlsConfig, caPEM, err := hub.SelfSigned(name, cdn)
	f.check(err)
	f.roots.AppendCertsFromPEM(caPEM)
	u := &Upstream{Name: name, Host: host, CAFile: filepath.Join(f.dir, name+".pem")}
	f.check(os.WriteFile(u.CAFile, caPEM, 0o600))

	cfg := hub.Config{
		Network:     host,
		TLS:         tlsConfig,
		Listen:      ":443",
		RegistryURL: "https://" + name,
		AuthListen:  hub.Same,
		AuthURL:     "https://" + name,
		CDNListen:   ":8443",
		CDNURL:      "https://" + cdn + ":8443",
	}
	if change != nil {
		change(&cfg)
	}

	u.Hub, err = hub.Start(cfg)
	f.check(err)
	f.t.Cleanup(func() { _ = u.Close() })
	return u
}

// AddStorage starts an additional server for h's blobs and returns its URL, for use with hub.Elsewhere. If on is nil,
// the server runs on a new host with a public address. If withTLS is true, the server uses a certificate that is
// trusted by test clients but not by nodes.
func (f *Farm) AddStorage(h *hub.Hub, on *simnet.Host, withTLS bool) string {
	f.t.Helper()
	if on == nil {
		f.upstreams++
		on = f.Network.AddHost(netip.AddrFrom4([4]byte{203, 0, 113, byte(1 + f.upstreams)}))
	}

	cdn, err := url.Parse(h.CDNURL())
	f.check(err)
	proxy := httputil.NewSingleHostReverseProxy(cdn)
	proxy.Transport = f.Client(on).Transport

	listener := f.Listen(on, ":9000")
	scheme := "http://"
	if withTLS {
		tlsConfig, caPEM, err := hub.SelfSigned(on.IP().String())
		f.check(err)
		f.roots.AppendCertsFromPEM(caPEM)
		listener = tls.NewListener(listener, tlsConfig)
		scheme = "https://"
	}

	server := &http.Server{Handler: proxy, ErrorLog: slog.NewLogLogger(f.log.Handler(), slog.LevelDebug)}
	go func() { _ = server.Serve(listener) }()
	f.t.Cleanup(func() { _ = server.Close() })
	return scheme + listener.Addr().String()
}

// Mirror adds the upstream to the configuration of a node.
func (u *Upstream) Mirror(c *node.Config) {
	settings := mirror.DefaultUpstream(u.Name)
	settings.Client.CAFile = u.CAFile
	c.Mirror.Upstreams[u.Name] = settings
}
