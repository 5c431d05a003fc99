package upstream_test

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

const (
	basicChallenge  = "WWW-Authenticate: Basic realm=\"x\"\r\n"
	bearerChallenge = "WWW-Authenticate: Bearer realm=\"http://registry.test/token\"\r\n"
)

// An expiringRegistry accepts only its current password and the tokens issued for that password.
type expiringRegistry struct {
	challenge   string
	status      int // registry's response status for an outdated password or token
	tokenStatus int // token service's response status for an outdated password; 200 issues an invalid token
	password    string
}

func (r *expiringRegistry) serve(q *http.Request, conn net.Conn) bool {
	_, given, _ := q.BasicAuth()
	authorization := q.Header.Get("Authorization")
	switch {
	case q.URL.Path == "/token" && given == r.password:
		return reply(conn, 200, "", fmt.Sprintf(`{"token":%q}`, given))
	case q.URL.Path == "/token":
		return reply(conn, r.tokenStatus, "", `{"token":"useless"}`)
	case authorization == "":
		return reply(conn, 401, r.challenge, "")
	case given == r.password, authorization == "Bearer "+r.password:
		return reply(conn, 200, "", "data")
	case r.status == 401:
		return reply(conn, 401, r.challenge, "")
	}
	return reply(conn, r.status, "", "")
}

func TestCredentialsReloadedAfterPasswordExpires(t *testing.T) {
	for name, c := range map[string]struct {
		registry expiringRegistry
		after    time.Duration
	}{
		"password rejected with 403": {expiringRegistry{challenge: basicChallenge, status: 403}, 2 * time.Second},
		"token rejected with 403": {
			expiringRegistry{challenge: bearerChallenge, status: 403, tokenStatus: 200}, 2 * time.Second,
		},
		"token rejected with 401": {
			expiringRegistry{challenge: bearerChallenge, status: 401, tokenStatus: 200}, 2 * time.Second,
		},
		"403 from the token service": {
			expiringRegistry{challenge: bearerChallenge, status: 401, tokenStatus: 403}, 2 * time.Minute,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			source := &mutableSource{}
			client := (&pipeNetwork{serve: c.registry.serve}).client(t, func(cfg *upstream.Config) {
				cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: source}}
			})

			for _, password := range []string{"first", "second"} {
				source.set(password)
				c.registry.password = password
				if err := read(t.Context(), client, repo, digestOf(nil)); err != nil {
					t.Errorf("%s: download with the %s password returned %v; want success", name, password, err)
				}
				time.Sleep(c.after)
			}

			c.registry.password = "unknown"
			for range 3 {
				if err := read(t.Context(), client, repo, digestOf(nil)); !oci.IsDenial(err) {
					t.Errorf("%s: download with a wrong password returned %v; want an authorization error", name, err)
				}
			}
			if got := source.callCount(); got != 3 {
				t.Errorf("%s: credential source was called %d times; want 3", name, got)
			}
		})
	}
}

func TestRedirectTargetGetsAnonymousToken(t *testing.T) {
	var tokens atomic.Int64 // Only the most recently issued token is valid.
	other := serve(t, func(w http.ResponseWriter, q *http.Request) {
		authorization := q.Header.Get("Authorization")
		switch {
		case strings.HasPrefix(authorization, "Basic"), q.URL.Query().Has("account"):
			t.Errorf("redirect target received credentials in request %s; want none", q.URL)
		case q.URL.Path == "/token":
			_, _ = fmt.Fprintf(w, `{"token":"%d"}`, tokens.Add(1))
		case authorization != fmt.Sprint("Bearer ", tokens.Load()), strings.Contains(q.URL.Path, "private"):
			challengeTo(w, "http://"+q.Host+"/token")
		default:
			w.Header().Set("Content-Type", "application/octet-stream")
			_, _ = w.Write([]byte("data"))
		}
	})

	front := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if _, _, ok := q.BasicAuth(); !ok && q.URL.Path != "/v2/" {
			w.Header().Set("WWW-Authenticate", `Basic realm="x"`)
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		http.Redirect(w, q, other.URL+q.URL.Path, http.StatusTemporaryRedirect)
	})

	c := client(t, front.URL, func(cfg *upstream.Config) { cfg.Username, cfg.Password = "ann", password })
	get := func(what string, wantTokens int64) {
		t.Helper()
		if err := read(t.Context(), c, repo, digestOf(nil)); err != nil || tokens.Load() != wantTokens {
			t.Errorf("download %s returned %v with %d tokens issued so far; want success with %d tokens issued",
				what, err, tokens.Load(), wantTokens)
		}
	}

	get("without a cached token", 1)
	get("with a cached token", 1)

	tokens.Add(1)
	get("after the token was revoked", 3)

	if err := c.Ping(t.Context()); err != nil {
		t.Errorf("Ping() = %v; want nil", err)
	}
	if err := read(t.Context(), c, "team/private", digestOf(nil)); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("download denied by the redirect target returned %v; want ErrUnavailable", err)
	}
}

// The client must continue to back off when the token service responds with 429 for a locked account, because each
// login attempt extends the lockout.
func TestLoginBackoffContinuesAfter429(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry := expiringRegistry{challenge: bearerChallenge, status: 401, tokenStatus: 401, password: "new"}
		var logins atomic.Int64
		countLogins := func(q *http.Request, conn net.Conn) bool {
			if q.URL.Path == "/token" {
				logins.Add(1)
			}
			return registry.serve(q, conn)
		}

		source := &mutableSource{}
		source.set("old")
		c := (&pipeNetwork{serve: countLogins}).client(t, func(cfg *upstream.Config) {
			cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: source}}
		})

		if err := read(t.Context(), c, repo, digestOf(nil)); !errors.Is(err, upstream.ErrFarmCredentials) {
			t.Fatalf("download with the old password returned %v; want ErrFarmCredentials", err)
		}

		registry.tokenStatus = http.StatusTooManyRequests
		logins.Store(0)
		for range 210 {
			time.Sleep(5 * time.Second)
			_ = read(t.Context(), c, repo, digestOf(nil))
		}
		if got := logins.Load(); got != 3 {
			t.Errorf("client made %d login attempts in 17.5 minutes; want 3", got)
		}

		source.set("new")
		time.Sleep(5 * time.Second)
		if err := read(t.Context(), c, repo, digestOf(nil)); err != nil {
			t.Errorf("download with the new password returned %v; want success", err)
		}
	})
}
