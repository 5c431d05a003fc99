package registryapi_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

func tcpAddr(t testing.TB, text string) *net.TCPAddr {
	t.Helper()
	address, err := net.ResolveTCPAddr("tcp", text)
	if err != nil {
		t.Fatal(err)
	}
	return address
}

// writeKeyPair writes a self-signed certificate for the given hostname and its private key to dir.
func writeKeyPair(t testing.TB, dir, name string) (certFile, keyFile string) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: name},
		DNSNames:              []string{name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().Add(240 * time.Hour),
		IsCA:                  true,
		BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}

	certFile, keyFile = filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")
	writePEM(t, certFile, "CERTIFICATE", der)
	writePEM(t, keyFile, "PRIVATE KEY", raw)
	return certFile, keyFile
}

func writePEM(t testing.TB, path, kind string, der []byte) {
	t.Helper()
	if err := os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
		t.Fatal(err)
	}
}

// remoteListener is a listener that reports a non-loopback address.
type remoteListener struct{ net.Listener }

func (remoteListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 5000} }

func TestTLSAppliesOnlyToRemoteConnections(t *testing.T) {
	certFile, keyFile := writeKeyPair(t, t.TempDir(), "registry.example")
	certificate, err := registryapi.OpenCertificate(certFile, keyFile, registrytest.DiscardLogger())
	if err != nil {
		t.Fatal(err)
	}

	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	cfg := registrytest.Config()
	cfg.Hosts = []string{"registry.example"}
	cfg.TLS = &tls.Config{GetCertificate: certificate.GetCertificate}
	server := registryapi.NewServer(cfg, registrytest.NewHandler(t, cfg, registry, nil), registrytest.DiscardLogger())
	t.Cleanup(func() { _ = server.Close() })

	addresses := map[bool]string{}
	for _, remote := range []bool{false, true} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		addresses[remote] = l.Addr().String()
		if remote {
			l = remoteListener{l}
		}
		go func() { _ = server.Serve(registryapi.Listener(cfg, l)) }()
	}

	pool := x509.NewCertPool()
	raw, err := os.ReadFile(certFile)
	if err != nil || !pool.AppendCertsFromPEM(raw) {
		t.Fatal(err)
	}
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig:   &tls.Config{RootCAs: pool, ServerName: "registry.example"},
		ForceAttemptHTTP2: true,
	}}
	defer client.CloseIdleConnections()

	path := "/v2/library/app/blobs/" + img.Layers[0].Digest.String()
	for url, host := range map[string]string{
		"http://" + addresses[false] + path: "localhost",
		"https://" + addresses[true] + path: "registry.example",
	} {
		r, err := http.NewRequestWithContext(t.Context(), "GET", url, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Host = host
		resp, err := client.Do(r)
		if err != nil {
			t.Fatalf("GET %s: %v", url, err)
		}

		body, err := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		if err != nil || int64(len(body)) != img.Layers[0].Size || resp.ProtoMajor != 1 {
			t.Errorf("GET %s = %d bytes over %s, %v; want %d bytes over HTTP/1.1",
				url, len(body), resp.Proto, err, img.Layers[0].Size)
		}
	}

	if resp, err := http.Get("http://" + addresses[true] + path); err == nil {
		if _ = resp.Body.Close(); resp.StatusCode == http.StatusOK {
			t.Error("plain HTTP request to the TLS listener succeeded; want it to be rejected")
		}
	}

	_, err = tls.Dial("tcp", addresses[true], &tls.Config{
		RootCAs:    pool,
		ServerName: "registry.example",
		MinVersion: tls.VersionTLS11, // without this, the client fails before it starts the handshake
		MaxVersion: tls.VersionTLS11,
	})
	if err == nil {
		t.Error("TLS 1.1 handshake succeeded; want an error")
	}
}

// A client that does not complete the TLS handshake is disconnected after ReadHeaderTimeout.
func TestTLSHandshakeTimesOut(t *testing.T) {
	certFile, keyFile := writeKeyPair(t, t.TempDir(), "registry.example")
	synctest.Test(t, func(t *testing.T) {
		certificate, err := registryapi.OpenCertificate(certFile, keyFile, registrytest.DiscardLogger())
		if err != nil {
			t.Fatal(err)
		}

		cfg := registrytest.Config()
		cfg.TLS = &tls.Config{GetCertificate: certificate.GetCertificate}
		server := registryapi.NewServer(cfg, registrytest.NewHandler(t, cfg, registrytest.NewMemory(), nil),
			registrytest.DiscardLogger())
		p := registrytest.NewPipes()
		done := make(chan error)
		go func() { done <- server.Serve(registryapi.Listener(cfg, remoteListener{p})) }()

		for _, sent := range []string{"", "\x16\x03\x01"} {
			conn := p.Dial()
			if _, err := io.WriteString(conn, sent); err != nil {
				t.Fatal(err)
			}

			start := time.Now()
			_, err := io.Copy(io.Discard, conn)
			took := time.Since(start)
			if err != nil || took < cfg.ReadHeaderTimeout || took > cfg.ReadHeaderTimeout+time.Second {
				t.Errorf("client that sent %q was disconnected after %v with error %v; want EOF after %v",
					sent, took, err, cfg.ReadHeaderTimeout)
			}
			_ = conn.Close()
		}

		_ = server.Close()
		if err := <-done; !errors.Is(err, http.ErrServerClosed) {
			t.Errorf("Serve() = %v; want http.ErrServerClosed", err)
		}
	})
}

func TestTLSCertificateReloadsOnChange(t *testing.T) {
	dir := t.TempDir()
	certFile, keyFile := writeKeyPair(t, dir, "one.example")
	synctest.Test(t, func(t *testing.T) {
		c, err := registryapi.OpenCertificate(certFile, keyFile, registrytest.DiscardLogger())
		if err != nil {
			t.Fatal(err)
		}
		name := func() string {
			t.Helper()
			got, err := c.GetCertificate(nil)
			if err != nil {
				t.Fatal(err)
			}
			return got.Leaf.Subject.CommonName
		}

		writeKeyPair(t, dir, "another.example")
		time.Sleep(11 * time.Second)
		if got := name(); got != "another.example" {
			t.Errorf("certificate name 11s after replacing the files = %s; want another.example", got)
		}

		if err := os.WriteFile(keyFile, []byte("half writ"), 0o600); err != nil {
			t.Fatal(err)
		}
		time.Sleep(11 * time.Second)
		if got := name(); got != "another.example" {
			t.Errorf("certificate name with a corrupt key file = %s; want another.example", got)
		}
		if err := c.Reload(); err == nil || !strings.Contains(err.Error(), "registry API certificate") {
			t.Errorf("Reload() with a corrupt key file = %v; want a certificate error", err)
		}

		if err := os.Remove(certFile); err != nil {
			t.Fatal(err)
		}
		time.Sleep(11 * time.Second)
		if got := name(); got != "another.example" {
			t.Errorf("certificate name after deleting the certificate file = %s; want another.example", got)
		}

		writeKeyPair(t, dir, "third.example")
		if err := c.Reload(); err != nil || name() != "third.example" {
			t.Errorf("Reload() = %v; want it to load the certificate for third.example immediately", err)
		}
	})

	_, err := registryapi.OpenCertificate(filepath.Join(dir, "none"), keyFile, registrytest.DiscardLogger())
	if !errors.Is(err, os.ErrNotExist) {
		t.Errorf("OpenCertificate() with a missing file = %v; want os.ErrNotExist", err)
	}
}
