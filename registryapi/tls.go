package registryapi

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/support/filesum"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// Listener wraps l with TLS if cfg.TLS is set. Loopback listeners normally stay on plain HTTP, because container
// engines expect it. They use that TLS only if the server also listens on the same port at 0.0.0.0. Otherwise, they
// accept TLS with cfg.LocalCertFile in addition to plain HTTP.
//
// HTTP/2 is not offered, because the server enforces its limits per connection and aborts failed responses by closing
// the connection.
func Listener(cfg Config, l net.Listener) net.Listener {
	// A TLS listener on 0.0.0.0 also serves 127.0.0.1. In that case ::1 must use TLS too, because localhost may resolve
	// to either address.
	_, port, _ := net.SplitHostPort(l.Addr().String())
	isPlain := OnLoopback(l.Addr()) && !slices.Contains(cfg.Listen, "0.0.0.0:"+port)
	if cfg.TLS == nil || isPlain {
		if cfg.LocalCertFile != "" && mayBeLoopback(l.Addr()) {
			return localTLSListener{l, cfg.LocalCertFile}
		}
		return l
	}

	settings := cfg.TLS.Clone()
	settings.NextProtos = []string{"http/1.1"}
	settings.MinVersion = max(settings.MinVersion, tls.VersionTLS12)
	return tls.NewListener(l, settings)
}

// OnLoopback reports whether address is a TCP address that only this host can reach.
func OnLoopback(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback()
}

// mayBeLoopback reports whether a listener at address can receive connections over loopback.
func mayBeLoopback(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return ok && (tcp.IP.IsLoopback() || tcp.IP.IsUnspecified())
}

// checkInterval is the minimum interval between checks for changed certificate files.
const checkInterval = 10 * time.Second

// Certificate is a TLS certificate with its key, read from two files. When the files change, new connections use the
// new certificate. If the new files are invalid, the old certificate stays in use.
type Certificate struct {
	certFile, keyFile string
	log               *slog.Logger
	current           atomic.Pointer[tls.Certificate]
	files             atomic.Pointer[filesum.Sum] // checksum of the last files loaded
	lastCheck         atomic.Int64                // time of the last check, in nanoseconds since c.opened
	opened            time.Time
}

// OpenCertificate reads a certificate chain and its key from PEM files.
func OpenCertificate(certFile, keyFile string, log *slog.Logger) (*Certificate, error) {
	c := &Certificate{certFile: certFile, keyFile: keyFile, log: log, opened: time.Now()}
	return c, c.Reload()
}

// Reload rereads the certificate and key files. If it fails, the previous certificate stays in use. An expired
// certificate is accepted with a logged warning.
func (c *Certificate) Reload() error {
	files := filesum.Of(c.certFile, c.keyFile)
	pair, err := textfile.KeyPair(c.certFile, c.keyFile)
	if err != nil {
		return fmt.Errorf("read the registry API certificate: %w", err)
	}
	if end := pair.Leaf.NotAfter; time.Now().After(end) {
		c.log.Warn("certificate has expired", slog.String("file", c.certFile), slog.Time("expired", end))
	}

	c.current.Store(&pair)
	c.files.Store(&files)
	return nil
}

// GetCertificate returns the current certificate, for use in tls.Config. It reloads the files if they have changed,
// checking at most once every 10 s. If the new files are invalid, it logs a warning and returns the previous
// certificate.
func (c *Certificate) GetCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	at := int64(time.Since(c.opened))
	last := c.lastCheck.Load()
	if at-last >= int64(checkInterval) && c.lastCheck.CompareAndSwap(last, at) && c.filesChanged() {
		if err := c.Reload(); err != nil {
			c.log.Warn("new certificate is invalid, continuing to use the previous certificate", slog.Any("error", err))
		}
	}

	pair := c.current.Load()
	if pair == nil {
		return nil, errors.New("no TLS certificate is loaded")
	}
	return pair, nil
}

func (c *Certificate) filesChanged() bool {
	seen := c.files.Load()
	return seen == nil || *seen != filesum.Of(c.certFile, c.keyFile)
}
