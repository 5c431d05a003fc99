package main

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

// An apiRange is the range of API versions that a fake engine supports.
type apiRange struct{ oldest, newest string }

// serveVersions returns the socket of a fake Docker that rejects requests without a version in the current range. It
// reports the API version of an image request as the ID of the image.
func serveVersions(t *testing.T, supported *atomic.Pointer[apiRange]) (socket string) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s := supported.Load()
		version, path, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v"), "/")
		w.Header().Set("Api-Version", s.newest)

		switch {
		case r.URL.Path == "/_ping":
		case version < s.oldest || version > s.newest:
			w.WriteHeader(http.StatusBadRequest)
		case path == "version":
			_, _ = fmt.Fprintf(w, `{"MinAPIVersion": %q}`, s.oldest)
		default:
			_, _ = fmt.Fprintf(w, `{"Id": %q}`, version)
		}
	}))

	socket = filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	_ = server.Listener.Close()
	server.Listener = listener
	server.Start()
	t.Cleanup(server.Close)
	return socket
}

// The driver negotiates a version, and does so again when the engine is upgraded or downgraded while it runs.
func TestDockerNegotiatesAPIVersion(t *testing.T) {
	var supported atomic.Pointer[apiRange]
	supported.Store(&apiRange{"1.12", "1.41"})
	d, err := connectDockerAPI(t.Context(), serveVersions(t, &supported))
	if err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		supported apiRange
		want      string
	}{
		{apiRange{"1.12", "1.41"}, "1.41"},
		{apiRange{"1.44", "1.52"}, "1.52"},
		{apiRange{"1.24", "1.45"}, "1.45"},
		{apiRange{"1.50", "1.90"}, "1.56"},
		{apiRange{"1.70", "1.90"}, "1.70"},
	} {
		supported.Store(&c.supported)
		if got, err := d.inspect(t.Context(), "web"); err != nil || got.id != c.want {
			t.Errorf("engine with versions %v: request used version %q, error %v; want %s",
				c.supported, got.id, err, c.want)
		}
	}
}

// Docker has deprecated the error field, and Podman's own API has no other.
func TestDockerReportsErrorInStream(t *testing.T) {
	for _, last := range []string{`{"errorDetail": {"message": "denied"}}`, `{"error": "denied"}`} {
		api := serveDockerAPI(t, func(w http.ResponseWriter, _ *http.Request) {
			_, _ = fmt.Fprint(w, `{"status": "Pulling"}`, last)
		})
		if err := api.post(t.Context(), "/images/create", nil, nil); err == nil || err.Error() != "denied" {
			t.Errorf("post with the message %s = %v; want the error denied", last, err)
		}
	}
}
