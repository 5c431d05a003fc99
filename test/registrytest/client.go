package registrytest

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
)

// Send sends a request to server with the given Host header. Additional headers are passed as name-value pairs.
func Send(t testing.TB, server *httptest.Server, host, method, path string, body io.Reader, header ...string) Response {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, server.URL+path, body)
	if err != nil {
		t.Fatal(err)
	}
	r.Host = host
	for i := 0; i < len(header); i += 2 {
		r.Header.Add(header[i], header[i+1])
	}

	resp, err := server.Client().Do(r)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	defer func() { _ = resp.Body.Close() }()

	raw, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatalf("%s %s: reading the body: %v", method, path, err)
	}
	return Response{resp.StatusCode, resp.Header, resp.ContentLength, string(raw)}
}

func Config() registryapi.Config {
	cfg := registryapi.Default()
	cfg.Names.Upstreams = []string{oci.DockerHub, "quay.io", "ghcr.io"}
	return cfg
}

func DiscardLogger() *slog.Logger { return slog.New(slog.DiscardHandler) }

func NewHandler(
	t testing.TB, cfg registryapi.Config, registry registryapi.Registry, reg prometheus.Registerer,
) *registryapi.Handler {
	t.Helper()
	handler, err := registryapi.New(cfg, registry, DiscardLogger(), reg)
	if err != nil {
		t.Fatalf("registryapi.New() failed: %v", err)
	}
	return handler
}

// A Response is an HTTP response whose body has been read in full.
type Response struct {
	Status int
	Header http.Header
	Length int64
	Body   string
}

// WantError checks that got is an OCI distribution error response with the given status and code.
func WantError(t *testing.T, what string, got Response, status int, code string) {
	t.Helper()
	if got.Status != status {
		t.Errorf("%s: status = %d; want %d (body: %s)", what, got.Status, status, got.Body)
	}
	if want := `{"errors":[{"code":"` + code + `","message":"`; !strings.HasPrefix(got.Body, want) {
		t.Errorf("%s: body = %s; want prefix %s", what, got.Body, want)
	}
	if mediaType := got.Header.Get("Content-Type"); !strings.HasPrefix(mediaType, "application/json") {
		t.Errorf("%s: Content-Type = %q; want application/json", what, mediaType)
	}
}
