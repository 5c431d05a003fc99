package upstream_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// proxiedClient returns a client that reaches its registry through a proxy, so the registry counts as public. The
// handler serves all requests.
func proxiedClient(t *testing.T, handler http.HandlerFunc, change func(*upstream.Config)) *upstream.Client {
	t.Helper()
	proxy := httptest.NewServer(handler)
	t.Cleanup(proxy.Close)

	return client(t, "http://registry.example", func(cfg *upstream.Config) {
		cfg.Proxy = proxy.URL
		if change != nil {
			change(cfg)
		}
	})
}

// A public upstream cannot use a redirect or a token service URL to make the node connect to an internal address.
func TestAddressGuardBlocksInternalHosts(t *testing.T) {
	internal := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"token":"t"}`)) })
	localhostURL := strings.Replace(internal.URL, "127.0.0.1", "localhost", 1)

	for name, handler := range map[string]http.HandlerFunc{
		"redirect to loopback":  http.RedirectHandler(internal.URL, http.StatusTemporaryRedirect).ServeHTTP,
		"redirect to localhost": http.RedirectHandler(localhostURL, http.StatusTemporaryRedirect).ServeHTTP,
		"redirect to a private address": http.RedirectHandler("http://10.0.0.1/",
			http.StatusTemporaryRedirect).ServeHTTP,
		"redirect to a metadata service": http.RedirectHandler("http://169.254.169.254/latest",
			http.StatusTemporaryRedirect).ServeHTTP,
		"redirect to a reserved address": http.RedirectHandler("http://198.18.0.1/",
			http.StatusTemporaryRedirect).ServeHTTP,
		"redirect through NAT64": http.RedirectHandler("http://[64:ff9b::a00:1]/",
			http.StatusTemporaryRedirect).ServeHTTP,
		"token service on loopback": func(w http.ResponseWriter, _ *http.Request) { challengeTo(w, internal.URL) },
	} {
		t.Run(name, func(t *testing.T) {
			c := proxiedClient(t, handler, nil)
			_, err := fetch(t.Context(), c, digestOf(nil), 0, -1)
			if !errors.Is(err, oci.ErrUnavailable) || !strings.Contains(err.Error(), "internal address") {
				t.Errorf("download returned %v; want ErrUnavailable that mentions an internal address", err)
			}
			if n := c.Stats().Retries; n != 0 {
				t.Errorf("Stats().Retries = %d for a blocked address; want 0", n)
			}
		})
	}

	if got := internal.requests(); len(got) != 0 {
		t.Errorf("internal host received requests %v; want none", got)
	}
}
