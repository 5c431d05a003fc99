package upstream

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/support/textfile"
)

// maxHeaderBytes limits the size of response headers. A signed CDN URL in a Location header takes a few KiB.
const maxHeaderBytes = 128 << 10

// transports holds the connection pools for one upstream. Requests made as the farm use the farm pool, which presents
// the client certificate if one is configured. All other requests use the plain pool.
type transports struct {
	plain *pool
	farm  *pool
	roots *x509.CertPool // nil means the system CAs loaded at startup
}

// newTransports creates transports from the certificate files in cfg. A nil hostCAs means the system CAs loaded at
// startup.
func newTransports(cfg Config, guard *addressGuard, hostCAs *x509.CertPool) (*transports, error) {
	roots, err := withCAFile(hostCAs, cfg.CAFile)
	if err != nil {
		return nil, err
	}

	plain := newPool(newTransport(cfg, guard, roots), cfg.Network)
	if cfg.CertFile == "" {
		return &transports{plain, plain, roots}, nil
	}

	certificate, err := textfile.KeyPair(cfg.CertFile, cfg.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("read cert_file and key_file: %w", err)
	}

	farm := newTransport(cfg, guard, roots)
	farm.TLSClientConfig.Certificates = []tls.Certificate{certificate}
	return &transports{plain, newPool(farm, cfg.Network), roots}, nil
}

func (t *transports) forIdentity(a *authorizer) *pool {
	if a.isFarm {
		return t.farm
	}
	return t.plain
}

func (a *authorizer) pool() *pool { return a.registry.transports.Load().forIdentity(a) }

func (t *transports) hasSameCAs(other *transports) bool {
	system := systemCAs()
	return cmp.Or(t.roots, system).Equal(cmp.Or(other.roots, system))
}

func (t *transports) closeIdle() {
	t.plain.closeIdle()
	t.farm.closeIdle()
}

// refreshCAs reloads the certificate files, replaces the transports if the CAs have changed, and returns the current
// transports. Unlike Reload, it preserves cached tokens and login backoffs. It ignores invalid files, which may be
// partially written.
func (g *registry) refreshCAs(used *transports) *transports {
	g.readingCAs.Lock()
	defer g.readingCAs.Unlock()

	current := g.transports.Load()
	if current != used { // already refreshed by a concurrent request
		return current
	}

	fresh, err := newTransports(g.cfg, g.guard, ReadHostCAs(g.cfg.HostCAFile))
	if err != nil {
		g.log.Warn("cannot reload the certificate files", slog.Any("error", err))
		return current
	}
	if fresh.hasSameCAs(current) {
		return current
	}

	g.transports.Store(fresh)
	current.closeIdle()
	g.log.Info("reloaded the CA certificates after a certificate error")
	return fresh
}

// newTransport returns a transport that uses only HTTP/1.1. HTTP/2 would split blobs into 16 KiB frames and add flow
// control on top of TCP. In a TLS loopback benchmark, HTTP/2 used 1.4 s of CPU per GiB across both ends, compared with
// 0.9 s for HTTP/1.1.
func newTransport(cfg Config, guard *addressGuard, roots *x509.CertPool) *http.Transport {
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)

	return &http.Transport{
		Proxy:                  guard.guardProxy(proxyConfig(cfg).ProxyFunc()),
		DialContext:            guard.dial,
		TLSClientConfig:        &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
		TLSHandshakeTimeout:    10 * time.Second,
		Protocols:              protocols,
		DisableCompression:     true,
		MaxIdleConns:           2 * cfg.MaxConcurrent,
		MaxIdleConnsPerHost:    cfg.MaxConcurrent,
		IdleConnTimeout:        90 * time.Second,
		MaxResponseHeaderBytes: maxHeaderBytes,
		ReadBufferSize:         16 << 10, // large reads bypass this buffer
	}
}

// proxyConfig returns the effective proxy settings. Config.Proxy takes precedence over the environment.
func proxyConfig(cfg Config) *httpproxy.Config {
	proxies := cfg.EnvironmentProxy
	if cfg.Proxy != "" {
		proxies = httpproxy.Config{HTTPProxy: cfg.Proxy, HTTPSProxy: cfg.Proxy}
	}
	proxies.NoProxy = strings.Join(append([]string{proxies.NoProxy}, cfg.NoProxy...), ",")
	return &proxies
}

// withCAFile returns hostCAs plus the certificates in the optional file. A nil pool represents the system CAs.
func withCAFile(hostCAs *x509.CertPool, file string) (*x509.CertPool, error) {
	if file == "" {
		return hostCAs, nil
	}

	pem, err := textfile.Read(file)
	if err != nil {
		return nil, fmt.Errorf("read ca_file: %w", err)
	}

	pool := systemCAs()
	if hostCAs != nil {
		pool = hostCAs.Clone()
	}
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("read ca_file %s: file contains no PEM certificate", file)
	}
	return pool, nil
}

func systemCAs() *x509.CertPool {
	if pool, err := x509.SystemCertPool(); err == nil {
		return pool
	}
	return x509.NewCertPool()
}

// caBundles are the files in which Debian, Red Hat and SUSE keep the host's CAs.
var caBundles = []string{
	"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem",
}

// ReadHostCAs returns the system CAs, including any that were added after startup. It reads the bundle itself because
// crypto/x509 loads the system CAs only once. bundle is the path of the CA bundle, or "" for the standard locations.
func ReadHostCAs(bundle string) *x509.CertPool {
	pool := systemCAs()
	files := caBundles
	if bundle != "" {
		files = []string{bundle}
	}

	for _, file := range files {
		if pem, err := textfile.Read(file); err == nil {
			pool.AppendCertsFromPEM(pem)
		}
	}
	return pool
}
