package mirror

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

func TestConnectionLimitIsPerUpstream(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte("0123456789")) // ignore the Range header
	}))
	defer server.Close()

	cfg := Config{Upstreams: make(map[string]Upstream)}
	for name, connections := range map[string]int{"one.test": 1, "eight.test": 8, "rangeless.test": 4} {
		client := upstream.Default()
		client.URL = server.URL
		cfg.Upstreams[name] = Upstream{Client: client, Connections: connections}
	}
	u, err := OpenUpstreams(cfg, nil, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()

	body, err := u.clients["rangeless.test"].Stream(t.Context(), "app", oci.FromBytes(oci.SHA256, []byte("0123456789")),
		5, 1)
	if err != nil {
		t.Fatal(err)
	}
	_ = body.Close()

	for name, want := range map[string]int{"one.test": 1, "eight.test": 8, "rangeless.test": 0, "unknown.test": -1} {
		if got := u.Connections(oci.Repository{Upstream: name, Path: "app"}); got != want {
			t.Errorf("Connections(%s) = %d; want %d", name, got, want)
		}
	}
}
