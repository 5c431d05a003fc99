package upstream

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"strings"

	"golang.org/x/net/http/httpproxy"
)

// maxHeaderBytes limits the size of response headers. A signed CDN URL in a Location header has a few KiB.
const maxHeaderBytes = 128 << 10

// newTransport returns the HTTP transport for one upstream.
//
// It uses HTTP/1.1 only. HTTP/2 would split a blob into frames of 16 KiB and add flow control on
// top of TCP. That costs 1.6 times the CPU: 1.4 s instead of 0.9 s per GiB, both ends with TLS on
// loopback.
func newTransport(cfg Config) (*http.Transport, error) {
	proxies, err := proxyConfig(cfg)
	if err != nil {
		return nil, err
	}
	roots, err := certificatePool(cfg.CAFile)
	if err != nil {
		return nil, err
	}
	guard, dial := newAddressGuard(cfg, proxies), cfg.Dial
	if dial == nil {
		dial = guard.dial
	}
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	return &http.Transport{
		Proxy:                  guard.guardProxy(proxies.ProxyFunc()),
		DialContext:            dial,
		TLSClientConfig:        &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
		TLSHandshakeTimeout:    cfg.TLSTimeout,
		Protocols:              protocols,
		ForceAttemptHTTP2:      false,
		DisableCompression:     true,
		MaxIdleConns:           2 * cfg.MaxConcurrent,
		MaxIdleConnsPerHost:    cfg.MaxConcurrent,
		IdleConnTimeout:        cfg.IdleTimeout,
		MaxResponseHeaderBytes: maxHeaderBytes,
		ReadBufferSize:         cfg.ReadBuffer,
	}, nil
}

// proxyConfig returns the proxies for the requests to one upstream: Config.Proxy, or else those of
// the environment.
func proxyConfig(cfg Config) (*httpproxy.Config, error) {
	if err := checkProxy(cfg.Proxy); err != nil {
		return nil, err
	}
	if cfg.Proxy != "" {
		return &httpproxy.Config{HTTPProxy: cfg.Proxy, HTTPSProxy: cfg.Proxy, NoProxy: strings.Join(cfg.NoProxy, ",")}, nil
	}
	proxies := cfg.EnvironmentProxy
	proxies.NoProxy = strings.Join(append([]string{proxies.NoProxy}, cfg.NoProxy...), ",")
	return &proxies, nil
}

// certificatePool returns the system's certificates and those in file, or nil (the system's only)
// when file is "".
func certificatePool(file string) (*x509.CertPool, error) {
	if file == "" {
		return nil, nil
	}
	pem, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read ca_file: %w", err)
	}
	pool, err := x509.SystemCertPool()
	if err != nil {
		pool = x509.NewCertPool()
	}
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("read ca_file %s: holds no PEM certificate", file)
	}
	return pool, nil
}
