package upstream_test

import (
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/upstream"
)

// A numberingRegistry issues the tokens "1", "2" and so on, and serves the blob "data" for any of them.
type numberingRegistry struct {
	issued   int
	noTokens bool     // the token service returns 429
	stalls   bool     // the next blob response stalls after two bytes, and then ends
	used     []string // the token of each authorized request
}

func (r *numberingRegistry) serve(q *http.Request, conn net.Conn) bool {
	token, hasToken := strings.CutPrefix(q.Header.Get("Authorization"), "Bearer ")
	switch {
	case q.URL.Path == "/token" && r.noTokens:
		return reply(conn, 429, "Retry-After: 3600\r\n", "")
	case q.URL.Path == "/token":
		r.issued++
		return reply(conn, 200, "", fmt.Sprintf(`{"token":"%d","expires_in":300}`, r.issued))
	case !hasToken:
		return reply(conn, 401, bearerChallenge, "")
	}

	r.used = append(r.used, token)
	if r.stalls {
		r.stalls = false
		_, _ = fmt.Fprint(conn, "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nda")
		time.Sleep(6 * time.Second)
		return false
	}
	return reply(conn, 200, "", "data")
}

func TestWithNewTokenReplacesOnlyOldToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &numberingRegistry{}
		usual := (&pipeNetwork{serve: r.serve}).client(t, func(*upstream.Config) {})
		get := func(c *upstream.Client, after time.Duration) error {
			time.Sleep(after)
			return read(t.Context(), c, repo, digestOf([]byte("data")))
		}
		mustGet := func(c *upstream.Client, after time.Duration) {
			t.Helper()
			if err := get(c, after); err != nil {
				t.Fatal(err)
			}
		}

		mustGet(usual.WithNewToken(), 0)
		mustGet(usual.WithNewToken(), 4*time.Second)
		mustGet(usual, time.Second)
		mustGet(usual.WithNewToken(), 0)

		r.stalls = true
		mustGet(usual.WithNewToken(), 0) // resumes with the same token

		r.noTokens = true
		if err := get(usual.WithNewToken(), 0); err == nil {
			t.Error("download without a new token succeeded; want an error")
		}
		mustGet(usual, 0)

		if want := []string{"1", "1", "1", "2", "2", "2", "2"}; !slices.Equal(r.used, want) {
			t.Errorf("tokens used = %q; want %q", r.used, want)
		}
	})
}
