package upstream_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// Docker Hub reports the quota of whoever asks, also for HEAD, and reports none for a paid plan.
func TestQuotaBelongsToIdentityThatDownloads(t *testing.T) {
	const manifest = `{"schemaVersion":2,"layers":[]}`
	type request struct {
		who        upstream.Identity
		isDownload bool
		repository string
	}
	download := request{upstream.Farm(), true, "team/app"}
	lookup := request{upstream.Anonymous(), false, "team/app"}
	fallback := request{upstream.Anonymous(), true, "team/app"}
	missing := request{upstream.Anonymous(), false, "team/missing"} // a GET confirms the 404
	public := request{upstream.Farm(), true, "library/app"}
	byClient := request{upstream.ClientIdentity("Bearer own"), true, "team/app"}

	for name, c := range map[string]struct {
		match, farmLeft string
		requests        []request
		want            int64
	}{
		"no credentials":           {"other", "", []request{lookup}, 5},
		"account":                  {"*", "150", []request{download, lookup}, 150},
		"paid plan":                {"*", "", []request{download, lookup, missing}, -1},
		"anonymous fallback":       {"*", "", []request{fallback}, 5},
		"account for some images":  {"team/*", "150", []request{public, download}, 5},
		"account has fewer pulls":  {"team/*", "2", []request{download, public}, 2},
		"account of a client only": {"*", "150", []request{download, byClient}, 150},
	} {
		t.Run(name, func(t *testing.T) {
			r := serve(t, func(w http.ResponseWriter, q *http.Request) {
				left := "5"
				switch scheme, _, _ := strings.Cut(q.Header.Get("Authorization"), " "); {
				case scheme == "Basic":
					left = c.farmLeft
				case scheme == "Bearer":
					left = "1"
				case q.URL.Path == "/v2/team/app/manifests/private":
					w.Header().Set("WWW-Authenticate", `Basic realm="test"`)
					w.WriteHeader(http.StatusUnauthorized)
					return
				}
				w.Header().Set("Ratelimit-Remaining", left)
				if strings.Contains(q.URL.Path, "missing") {
					w.WriteHeader(http.StatusNotFound)
					return
				}
				w.Header().Set("Content-Type", oci.MediaTypeOCIManifest)
				w.Header().Set("Docker-Content-Digest", digestOf([]byte(manifest)).String())
				_, _ = w.Write([]byte(manifest))
			})
			farm := client(t, r.URL, func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, c.match)} })

			for _, q := range c.requests {
				var err error
				switch as := farm.As(q.who); {
				case q == download:
					_, _, _, err = as.Manifest(t.Context(), q.repository, "private", nil)
				case q.isDownload:
					_, _, _, err = as.Manifest(t.Context(), q.repository, "1", nil)
				default:
					_, _, err = as.Resolve(t.Context(), q.repository, "1", nil)
				}
				if err != nil && q != missing {
					t.Fatal(err)
				}
			}
			if got := farm.Stats().RateLimit.Remaining; got != c.want {
				t.Errorf("Stats().RateLimit.Remaining = %d; want %d", got, c.want)
			}
		})
	}
}
