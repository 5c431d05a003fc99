package registryapi_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// serve runs a handler on a loopback address until the test ends.
func serve(t testing.TB, cfg registryapi.Config, registry registryapi.Registry) *httptest.Server {
	t.Helper()
	server := httptest.NewUnstartedServer(nil)
	cfg.Listen = []string{server.Listener.Addr().String()}
	server.Config = registryapi.NewServer(cfg, registrytest.NewHandler(t, cfg, registry, nil),
		registrytest.DiscardLogger())
	server.Start()
	t.Cleanup(server.Close)
	return server
}

// send sends a request and returns the response. The header arguments are alternating names and values.
func send(t testing.TB, server *httptest.Server, method, path string, header ...string) registrytest.Response {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, server.URL+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Add(header[i], header[i+1])
	}

	resp, err := server.Client().Do(req)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	defer func() { _ = resp.Body.Close() }()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatalf("%s %s: reading the body: %v", method, path, err)
	}
	return registrytest.Response{
		Status: resp.StatusCode,
		Header: resp.Header,
		Length: resp.ContentLength,
		Body:   string(body),
	}
}
