package upstream_test

import (
	"encoding/base64"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func TestAPullTokenReadsOneRepositoryWithoutTheLogin(t *testing.T) {
	h, private, _ := people(t, func(cfg *hub.Config) { cfg.Private["team/other"] = []string{"ann"} })
	other, _ := put(t, h, "team/other", 1000)
	c := client(t, h.URL(), nil)
	token, expires, err := c.As(upstream.ClientIdentity(basicOf("ann", password))).PullToken(t.Context(), secretRepo)
	if err != nil || !expires.After(time.Now()) {
		t.Fatalf("PullToken = %v until %v; want a valid token", err, expires)
	}
	for who, c := range map[string]*upstream.Client{"the same node": c, "another node": client(t, h.URL(), nil)} {
		holder := c.As(upstream.ClientIdentity("Bearer " + token))
		if err := read(t.Context(), holder, secretRepo, private); err != nil {
			t.Errorf("read with the token by %s: %v", who, err)
		}
		if err := read(t.Context(), holder, "team/other", other); !refused(err) {
			t.Errorf("read of another repository with the token by %s = %v; want a refusal", who, err)
		}
		if again, _, err := holder.PullToken(t.Context(), secretRepo); err != nil || again != token {
			t.Errorf("PullToken with a token that %s has got: %v; want the same token", who, err)
		}
	}
}

func TestOnlyATokenForPullsFromOneRepositoryIsAPullToken(t *testing.T) {
	jwt := func(claims string) string {
		return "e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".c2ln"
	}
	pull := `{"type":"repository","name":"` + secretRepo + `","actions":["pull"]}`
	for name, c := range map[string]struct {
		token string
		want  bool
	}{
		"for pulls": {jwt(`{"access":[` + pull + `]}`), true},
		"for pulls and pushes": {
			jwt(`{"access":[{"type":"repository","name":"` + secretRepo + `","actions":["pull","push"]}]}`), false,
		},
		"for another repository": {jwt(`{"access":[{"type":"repository","name":"team","actions":["pull"]}]}`), false},
		"for two repositories": {
			jwt(`{"access":[` + pull + `,{"type":"repository","name":"team/other","actions":["pull"]}]}`), false,
		},
		"for the registry": {
			jwt(`{"access":[{"type":"registry","name":"` + secretRepo + `","actions":["pull"]}]}`), false,
		},
		"for nothing":             {jwt(`{"access":[]}`), false},
		"without a list":          {jwt(`{}`), false},
		"expired":                 {jwt(`{"exp":1000,"access":[` + pull + `]}`), false},
		"a password as a token":   {base64.StdEncoding.EncodeToString([]byte("v1:ann:" + password)), false},
		"a token in three parts":  {"a.b.c", false},
		"a token of another form": {"x." + base64.RawURLEncoding.EncodeToString([]byte(`["access"]`)) + ".y", false},
		"with a text as the list": {jwt(`{"access":"` + secretRepo + `"}`), false},
	} {
		t.Run(name, func(t *testing.T) {
			r := serve(t, func(w http.ResponseWriter, q *http.Request) {
				if q.URL.Path == "/token" {
					_, _ = w.Write([]byte(`{"token":"` + c.token + `"}`))
					return
				}
				challengeTo(w, "http://"+q.Host+"/token")
			})
			for way, identity := range map[string]upstream.Identity{
				"from the token service": upstream.ClientIdentity(basicOf("ann", password)),
				"of a client":            upstream.ClientIdentity(upstream.Secret("Bearer " + c.token)),
			} {
				token, _, err := client(t, r.URL, nil).As(identity).PullToken(t.Context(), secretRepo)
				if c.want != (err == nil) ||
					c.want != (string(token) == c.token) || !c.want && !errors.Is(err, upstream.ErrNoPullToken) {
					t.Errorf("PullToken with a token %s = %q, %v; want it accepted: %v",
						way, string(token), err, c.want)
				}
			}
		})
	}
}

func TestARegistryWithoutATokenServiceGivesNoPullToken(t *testing.T) {
	h, _, _ := people(t, func(cfg *hub.Config) { cfg.Basic = true })
	c := client(t, h.URL(), nil).As(upstream.ClientIdentity(basicOf("ann", password)))
	if token, _, err := c.PullToken(t.Context(), secretRepo); token != "" || !errors.Is(err, upstream.ErrNoPullToken) {
		t.Errorf("PullToken = %v, %v; want ErrNoPullToken", token, err)
	}
}
