package upstream_test

import (
	"crypto/tls"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

// A renewingRegistry is a registry whose CA can be replaced. It rejects all credentials and closes each connection
// after one response.
type renewingRegistry struct {
	url           string
	tls           atomic.Pointer[tls.Config]
	tokenRequests atomic.Int64
}

func startRenewingRegistry(t *testing.T) *renewingRegistry {
	t.Helper()
	r := new(renewingRegistry)
	server := httptest.NewUnstartedServer(r)
	server.Config.SetKeepAlivesEnabled(false)
	server.TLS = &tls.Config{
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return r.tls.Load(), nil },
	}

	server.StartTLS()
	t.Cleanup(server.Close)
	r.url = server.URL
	return r
}

func (r *renewingRegistry) ServeHTTP(w http.ResponseWriter, q *http.Request) {
	isAnonymous := q.Header.Get("Authorization") == ""
	switch {
	case q.URL.Path == "/token":
		r.tokenRequests.Add(1)
		if !isAnonymous {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		_, _ = w.Write([]byte(`{"token": "anonymous", "expires_in": 3600}`))
	case isAnonymous:
		challengeTo(w, "https://"+q.Host+"/token")
	default:
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write([]byte("data"))
	}
}

// renew gives the registry a new CA, and writes it to caFile.
func (r *renewingRegistry) renew(t *testing.T, caFile string) {
	t.Helper()
	config, ca, err := hub.SelfSigned("127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(caFile, ca, 0o600); err != nil {
		t.Fatal(err)
	}
	r.tls.Store(config)
}

// The client picks up a renewed CA without failing any request or discarding its cached authentication state.
func TestTLSReloadsRenewedCA(t *testing.T) {
	registry := startRenewingRegistry(t)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	registry.renew(t, caFile)
	farm := client(t, registry.url, func(cfg *upstream.Config) {
		cfg.CAFile = caFile
		cfg.Username = "ann"
		cfg.Password = password
	})

	readAll := func(when string) {
		var reads sync.WaitGroup
		for range 6 {
			reads.Go(func() {
				if err := read(t.Context(), farm.As(upstream.Anonymous()), repo, digestOf(nil)); err != nil {
					t.Errorf("anonymous download %s returned %v; want success", when, err)
				}
			})
		}
		reads.Wait()

		if err := read(t.Context(), farm, repo, digestOf(nil)); !errors.Is(err, upstream.ErrFarmCredentials) {
			t.Errorf("download with the farm's invalid credentials %s returned %v; want ErrFarmCredentials", when, err)
		}
	}
	readAll("before CA renewal")

	registry.tokenRequests.Store(0)
	registry.renew(t, caFile)
	readAll("after CA renewal")
	if got := registry.tokenRequests.Load(); got != 0 {
		t.Errorf("client sent %d token requests after CA renewal; want 0", got)
	}
}

func TestCAFileWithByteOrderMark(t *testing.T) {
	registry := startRenewingRegistry(t)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	registry.renew(t, caFile)
	certificate, err := os.ReadFile(caFile)
	if err != nil {
		t.Fatal(err)
	}

	c := client(t, registry.url, func(cfg *upstream.Config) {
		cfg.CAFile = write(t, "ca.pem", "\ufeff"+string(certificate))
	})
	if err := read(t.Context(), c, repo, digestOf(nil)); err != nil {
		t.Errorf("download returned %v; want success", err)
	}
}

func TestTLSErrorNotRetriedIfCAsUnchanged(t *testing.T) {
	registry := startRenewingRegistry(t)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	registry.renew(t, caFile)
	registry.renew(t, caFile+".unknown")

	for _, file := range []string{caFile, ""} {
		c := client(t, registry.url, func(cfg *upstream.Config) {
			cfg.CAFile = file
			cfg.HostCAFile = os.DevNull
		})
		var certErr *tls.CertificateVerificationError
		if err := c.Ping(t.Context()); !errors.As(err, &certErr) || c.Stats().Requests != 1 {
			t.Errorf("Ping with ca_file %q = %v after %d requests; want a certificate error after 1",
				file, err, c.Stats().Requests)
		}
	}
}
