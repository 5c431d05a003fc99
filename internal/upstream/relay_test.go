package upstream_test

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// A tokenNetwork is an in-memory registry and token service.
type tokenNetwork struct {
	pipeNetwork
	realm  string
	logins []string // the method, credentials and scope of each token request
}

func newTokenNetwork(t *testing.T) (*tokenNetwork, *upstream.Client) {
	t.Helper()
	n := &tokenNetwork{realm: "http://auth.corp.example/token"}
	n.serve = func(q *http.Request, conn net.Conn) bool {
		if q.URL.Path != "/token" {
			return reply(conn, 401, fmt.Sprintf("WWW-Authenticate: Bearer realm=%q\r\n", n.realm), "")
		}

		user, password, _ := q.BasicAuth()
		secret := password + q.FormValue("refresh_token")
		n.logins = append(n.logins, fmt.Sprintf("%s %s:%s %s", q.Method, user, secret, q.FormValue("scope")))
		if secret == "wrong" {
			return reply(conn, 401, "", "")
		}
		return reply(conn, 200, "", `{"token":"issued","expires_in":100}`)
	}

	return n, n.client(t, func(cfg *upstream.Config) {
		cfg.URL = "http://registry.corp.example"
		cfg.Username = "farm"
		cfg.Password = "farm-password"
	})
}

// Each call makes exactly one request, with the client's credentials and never the farm's.
func TestRelayTokenSendsOnlyClientCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, c := newTokenNetwork(t)
		alice := auth.TokenLogin{User: "alice", Password: "a"}
		for _, login := range []auth.TokenLogin{alice, alice, {RefreshToken: "refresh"}, {}} {
			got, err := c.RelayToken(t.Context(), repo, login)
			if want := (auth.Token{Text: "issued", TTL: 90 * time.Second}); got != want {
				t.Errorf("RelayToken(%v) = %v, %v; want %v", login, got, err, want)
			}
		}

		alice.Password = "wrong"
		if _, err := c.RelayToken(t.Context(), repo, alice); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("RelayToken() with a wrong password = %v; want %v", err, oci.ErrUnauthorized)
		}

		want := []string{"GET alice:a", "GET alice:a", "POST :refresh", "GET :", "GET alice:wrong"}
		for i := range want {
			want[i] += " repository:" + repo + ":pull"
		}
		if !slices.Equal(n.logins, want) {
			t.Errorf("token requests = %q; want %q", n.logins, want)
		}
	})
}

func TestRelayTokenRejectsUntrustedTokenService(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, c := newTokenNetwork(t)
		n.realm = "http://auth.other.example/token"

		_, err := c.RelayToken(t.Context(), repo, auth.TokenLogin{User: "alice", Password: "a"})
		if !errors.Is(err, oci.ErrUnavailable) || len(n.logins) > 0 {
			t.Errorf("RelayToken() = %v after the requests %q; want ErrUnavailable and no request", err, n.logins)
		}
	})
}
