package dockerproxy_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
)

func TestCertificateCoversOnlyConfiguredHosts(t *testing.T) {
	config := dockerproxy.Config{
		HostedPrefix: "farm.internal",
		Registries:   map[string]dockerproxy.Registry{"docker.io": {}, "harbor.corp:8443": {}, "10.0.0.5:5000": {}},
	}
	certificate, key, err := config.NewCertificate()
	if err != nil {
		t.Fatal(err)
	}
	pair, err := tls.X509KeyPair(certificate, key)
	if err != nil {
		t.Fatal(err)
	}

	roots := x509.NewCertPool()
	roots.AddCert(pair.Leaf)
	for name, want := range map[string]bool{
		"registry-1.docker.io": true,
		"harbor.corp":          true,
		"10.0.0.5":             true,
		"farm.internal":        true,
		"auth.docker.io":       false,
		"a.harbor.corp":        false,
	} {
		if _, err := pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: name}); (err == nil) != want {
			t.Errorf("Verify(%s) = %v; want valid: %v", name, err, want)
		}
	}

	template := &x509.Certificate{DNSNames: []string{"auth.docker.io"}, NotAfter: pair.Leaf.NotAfter}
	raw, err := x509.CreateCertificate(rand.Reader, template, pair.Leaf, pair.Leaf.PublicKey, pair.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	forged, err := x509.ParseCertificate(raw)
	if err != nil {
		t.Fatal(err)
	}

	if _, err := forged.Verify(x509.VerifyOptions{Roots: roots, DNSName: "auth.docker.io"}); err == nil {
		t.Error("Verify() accepted a certificate for another host signed by the proxy's key; want an error")
	}
}
