package upstream_test

import (
	"encoding/base64"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func TestPullTokenLimitedToOneRepository(t *testing.T) {
	h, private, _ := startAuthHub(t, func(cfg *hub.Config) { cfg.Private["team/other"] = []string{"ann"} })
	other, _ := putBlob(t, h, "team/other", 1000)
	c := client(t, h.URL(), nil)

	token, expires, err := c.As(upstream.ClientIdentity(basicOf("ann", password))).PullToken(t.Context(), secretRepo)
	if err != nil || !expires.After(time.Now()) {
		t.Fatalf("PullToken() returned error %v and expiry %v; want an unexpired token", err, expires)
	}

	for who, c := range map[string]*upstream.Client{"the same node": c, "another node": client(t, h.URL(), nil)} {
		holder := c.As(upstream.ClientIdentity("Bearer " + token))
		if err := read(t.Context(), holder, secretRepo, private); err != nil {
			t.Errorf("download with the pull token on %s returned %v; want success", who, err)
		}
		if err := read(t.Context(), holder, "team/other", other); !oci.IsDenial(err) {
			t.Errorf("using the pull token for another repository on %s returned %v; want an authorization error",
				who, err)
		}
		if again, _, err := holder.PullToken(t.Context(), secretRepo); err != nil || again != token {
			t.Errorf("second PullToken() on %s = %v, %v; want the existing token", who, again, err)
		}
	}
}

// PullToken accepts only an unexpired JWT that grants nothing but pull access to the requested repository.
func TestPullTokenValidatesClaims(t *testing.T) {
	jwt := func(claims string) string {
		return "e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".c2ln"
	}
	pull := `{"type":"repository","name":"` + secretRepo + `","actions":["pull"]}`

	for name, c := range map[string]struct {
		token string
		want  bool
	}{
		"pull only": {jwt(`{"access":[` + pull + `]}`), true},
		"pull and push": {
			jwt(`{"access":[{"type":"repository","name":"` + secretRepo + `","actions":["pull","push"]}]}`), false,
		},
		"different repository": {jwt(`{"access":[{"type":"repository","name":"team","actions":["pull"]}]}`), false},
		"two repositories": {
			jwt(`{"access":[` + pull + `,{"type":"repository","name":"team/other","actions":["pull"]}]}`), false,
		},
		"registry scope": {
			jwt(`{"access":[{"type":"registry","name":"` + secretRepo + `","actions":["pull"]}]}`), false,
		},
		"empty access claim":       {jwt(`{"access":[]}`), false},
		"missing access claim":     {jwt(`{}`), false},
		"expired":                  {jwt(`{"exp":1000,"access":[` + pull + `]}`), false},
		"encoded password":         {base64.StdEncoding.EncodeToString([]byte("v1:ann:" + password)), false},
		"malformed JWT":            {"a.b.c", false},
		"claims are a JSON array":  {"x." + base64.RawURLEncoding.EncodeToString([]byte(`["access"]`)) + ".y", false},
		"access claim is a string": {jwt(`{"access":"` + secretRepo + `"}`), false},
	} {
		t.Run(name, func(t *testing.T) {
			r := serve(t, func(w http.ResponseWriter, q *http.Request) {
				if q.URL.Path == "/token" {
					_, _ = w.Write([]byte(`{"token":"` + c.token + `"}`))
					return
				}
				challengeTo(w, "http://"+q.Host+"/token")
			})

			for origin, identity := range map[string]upstream.Identity{
				"from the token service": upstream.ClientIdentity(basicOf("ann", password)),
				"from the client":        upstream.ClientIdentity(upstream.Secret("Bearer " + c.token)),
			} {
				token, _, err := client(t, r.URL, nil).As(identity).PullToken(t.Context(), secretRepo)
				if c.want != (err == nil) ||
					c.want != (string(token) == c.token) || !c.want && !errors.Is(err, upstream.ErrNoPullToken) {
					t.Errorf("PullToken() with a token %s = %q, %v; want accepted = %v",
						origin, string(token), err, c.want)
				}
			}
		})
	}
}

func TestPullTokenRequiresTokenService(t *testing.T) {
	h, _, _ := startAuthHub(t, func(cfg *hub.Config) { cfg.Basic = true })
	c := client(t, h.URL(), nil).As(upstream.ClientIdentity(basicOf("ann", password)))
	if token, _, err := c.PullToken(t.Context(), secretRepo); token != "" || !errors.Is(err, upstream.ErrNoPullToken) {
		t.Errorf("PullToken = %v, %v; want ErrNoPullToken", token, err)
	}
}
