package upstream_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestErrorsIncludeHostWithoutURL(t *testing.T) {
	for name, tc := range map[string]struct {
		host    string
		handler http.HandlerFunc
		want    string
	}{
		"CDN resets connection": {
			host:    cdnHost,
			handler: func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
			want:    "storage server cdn.docker.test cannot be reached",
		},
		"CDN returns 403": {
			host:    cdnHost,
			handler: func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) },
			want:    "cdn.docker.test returned status 403",
		},
		"token service redirects": {
			host:    tokenHost,
			handler: http.RedirectHandler("https://sso.test/secret?state=secret", http.StatusFound).ServeHTTP,
			want:    "the token service redirected the request to sso.test",
		},
	} {
		t.Run(name, func(t *testing.T) {
			withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
				c := r.client()
				r.handle(tc.host, tc.handler)

				err := read(t.Context(), c, repo, digestOf(nil))
				if !errors.Is(err, oci.ErrUnavailable) {
					t.Fatalf("download returned %v; want ErrUnavailable", err)
				}

				for what, got := range map[string]string{"error": err.Error(), "Stats.Problem": c.Stats().Problem} {
					if strings.Count(got, tc.want) != 1 || strings.Contains(got, "secret") {
						t.Errorf("%s = %q; want it to contain %q exactly once and no URL path or query",
							what, got, tc.want)
					}
				}
				if got := r.count("dial sso.test"); got != 0 {
					t.Errorf("download dialled the sign-in page %d times; want 0", got)
				}
			})
		})
	}
}
