package upstream_test

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/pullonce/pullonce/upstream"
)

// The registry has a token service for each project. A member of the farm can ask for a project that has none.
func TestTheChallengeOfOneRepositoryFailsNoRequestForAnother(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("/token/team", func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, `{"token":"team"}`) })
	mux.HandleFunc("/v2/{project}/app/tags/list", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+r.PathValue("project") {
			w.Header().Set("WWW-Authenticate", fmt.Sprintf(`Bearer realm="http://%s/token/%s"`, r.Host, r.PathValue("project")))
			w.WriteHeader(http.StatusUnauthorized)
		}
		_, _ = fmt.Fprint(w, `{"tags":[]}`)
	})
	server := httptest.NewServer(mux)
	defer server.Close()
	cfg := upstream.Default()
	cfg.URL = server.URL
	c, err := upstream.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for _, path := range []string{"team/app", "invented/app", "team/app"} {
		if _, _, err := c.As(upstream.Anonymous()).Tags(t.Context(), path, 0, ""); (err == nil) != (path == "team/app") {
			t.Errorf("Tags(%s) = %v; want an error only for the invented project", path, err)
		}
	}
}
