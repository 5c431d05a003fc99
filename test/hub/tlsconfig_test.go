package hub_test

import (
	"crypto/tls"
	"crypto/x509"
	"testing"
)

// clientTLSConfig returns a TLS configuration that trusts the PEM-encoded certificate ca.
func clientTLSConfig(t *testing.T, ca []byte) *tls.Config {
	t.Helper()
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(ca) {
		t.Fatal("failed to parse the CA certificate")
	}
	return &tls.Config{RootCAs: pool, MinVersion: tls.VersionTLS12}
}
