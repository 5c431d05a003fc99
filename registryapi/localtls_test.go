package registryapi_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/registryapi"
)

func TestLoopbackAcceptsTLSOnlyForCertificateNames(t *testing.T) {
	certificate, key, err := dockerproxy.NewCertificate("test", []string{"localhost"})
	path := filepath.Join(t.TempDir(), "both.pem")
	if err := errors.Join(err, os.WriteFile(path, append(certificate, key...), 0o600)); err != nil {
		t.Fatal(err)
	}

	body := strings.Repeat("layer", 100_000)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "500000")
		_, _ = io.Copy(w, io.LimitReader(strings.NewReader(body), 500_000)) // uses the connection's ReadFrom
	}))
	server.Listener = registryapi.Listener(registryapi.Config{LocalCertFile: path}, server.Listener)
	server.Start()
	defer server.Close()

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	defer transport.CloseIdleConnections()
	_, port, _ := net.SplitHostPort(server.Listener.Addr().String())

	// Engines fall back to plain HTTP only after the HTTP server's own error.
	for url, want := range map[string]error{
		"http://127.0.0.1:": nil, "http://localhost:": nil, "https://localhost:": nil,
		"https://127.0.0.1:": http.ErrSchemeMismatch,
	} {
		request, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, url+port, http.NoBody)
		response, err := (&http.Client{Transport: transport}).Do(request)
		if !errors.Is(err, want) {
			t.Errorf("GET %s = %v; want %v", url, err, want)
		}
		if err != nil {
			continue
		}

		got, err := io.ReadAll(response.Body)
		if err := errors.Join(err, response.Body.Close()); err != nil || string(got) != body {
			t.Errorf("GET %s returned %d bytes, %v; want %d bytes", url, len(got), err, len(body))
		}
	}
}
