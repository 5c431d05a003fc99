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

// throughProxy returns the client of a registry that has a public address: it is reached through a proxy. answer is the
// registry's only answer.
func throughProxy(t *testing.T, answer http.HandlerFunc, change func(*upstream.Config)) *upstream.Client {
	t.Helper()
	proxy := httptest.NewServer(answer)
	t.Cleanup(proxy.Close)
	return client(t, "http://registry.example", func(cfg *upstream.Config) {
		cfg.Proxy = proxy.URL
		if change != nil {
			change(cfg)
		}
	})
}

func TestAPublicUpstreamCannotSendANodeIntoItsOwnNetwork(t *testing.T) {
	internal := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"token":"t"}`)) })
	named := strings.Replace(internal.URL, "127.0.0.1", "localhost", 1)
	for name, answer := range map[string]http.HandlerFunc{
		"redirect to loopback":           http.RedirectHandler(internal.URL, http.StatusTemporaryRedirect).ServeHTTP,
		"redirect to a name of loopback": http.RedirectHandler(named, http.StatusTemporaryRedirect).ServeHTTP,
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
			c := throughProxy(t, answer, nil)
			if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); !errors.Is(err, oci.ErrUnavailable) ||
				!strings.Contains(err.Error(), "internal address") {
				t.Errorf("fetch = %v; want ErrUnavailable, because of an internal address", err)
			}
			if n := c.Stats().Retries; n != 0 {
				t.Errorf("the refused address was tried %d times more; want 0", n)
			}
		})
	}
	if got := internal.requests(); len(got) != 0 {
		t.Errorf("the internal host received %v; want nothing", got)
	}
}
