package upstream_test

import (
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/upstream"
)

// The registry has a separate token service for each project. A request for a project that has no token service must
// not cause requests for other projects to fail.
func TestTokenServiceFailureAffectsOnlyItsRepository(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("/token/team", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = fmt.Fprint(w, `{"token":"team"}`)
	})
	mux.HandleFunc("/v2/{project}/app/tags/list", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+r.PathValue("project") {
			w.Header().Set("WWW-Authenticate",
				fmt.Sprintf(`Bearer realm="http://%s/token/%s"`, r.Host, r.PathValue("project")))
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
		_, _, err := c.As(upstream.Anonymous()).Tags(t.Context(), path, 0, "")
		if (err == nil) != (path == "team/app") {
			t.Errorf("Tags(%s) = %v; want an error only for the nonexistent project", path, err)
		}
	}
}

// withProjectRealms runs test in a synctest bubble against a registry that has a token service for each project. The
// token service for the project "slow" never responds.
func withProjectRealms(t *testing.T, test func(t *testing.T, c *upstream.Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
			kind, rest, _ := strings.Cut(q.URL.Path[1:], "/")
			switch project, _, _ := strings.Cut(rest, "/"); {
			case kind == "token" && project == "slow":
				return hang(conn)
			case kind == "token":
				return reply(conn, 200, "", fmt.Sprintf(`{"token":%q}`, project))
			case q.Header.Get("Authorization") != "Bearer "+project:
				return reply(conn, 401, "WWW-Authenticate: Bearer realm=\"http://registry.test/token/"+project+"\"\r\n",
					"")
			}
			return reply(conn, 200, "", `{"tags":[]}`)
		}}

		test(t, p.client(t, nil).As(upstream.Anonymous()))
	})
}

func TestTokenServiceTimeoutAffectsOnlyItsRepository(t *testing.T) {
	withProjectRealms(t, func(t *testing.T, c *upstream.Client) {
		for _, path := range []string{"team/app", "slow/app", "team/app", "slow/app", "other/app"} {
			if _, _, err := c.Tags(t.Context(), path, 0, ""); (err == nil) == (path == "slow/app") {
				t.Errorf("Tags(%s) = %v; want an error only for the slow project", path, err)
			}
		}
	})
}

// If one repository's token service hangs, at most one request for another repository may fail. Until that failure, the
// client cannot know that the repositories use different token services.
func TestTokenServiceRediscoveredAfterTimeout(t *testing.T) {
	withProjectRealms(t, func(t *testing.T, c *upstream.Client) {
		_, _, _ = c.Tags(t.Context(), "slow/app", 0, "")
		_, _, _ = c.Tags(t.Context(), "team/app", 0, "")
		if _, _, err := c.Tags(t.Context(), "team/app", 0, ""); err != nil {
			t.Errorf("second Tags(team/app) = %v; want nil", err)
		}
	})
}

func TestChallengeNamesTokenServiceOfRepository(t *testing.T) {
	withProjectRealms(t, func(t *testing.T, c *upstream.Client) {
		for _, path := range []string{"team/app", "mallory/app"} {
			if _, _, err := c.Tags(t.Context(), path, 0, ""); err != nil {
				t.Fatal(err)
			}
		}

		if got := c.Challenge("team/app"); !strings.Contains(got, "/token/team") {
			t.Errorf("Challenge(team/app) = %s; want the realm /token/team", got)
		}
		if got := c.Challenge("other/app"); strings.Contains(got, "mallory") {
			t.Errorf("Challenge(other/app) = %s; want it to omit the realm of mallory/app", got)
		}
	})
}
