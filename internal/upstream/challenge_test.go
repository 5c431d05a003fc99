package upstream_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func TestChallengeMatchesUpstreamAuthScheme(t *testing.T) {
	h, private, _ := startAuthHub(t, nil)
	c := client(t, h.URL(), nil)
	if got := c.Challenge(secretRepo); got != "" {
		t.Errorf("Challenge() before the first request = %q; want an empty string", got)
	}

	_ = read(t.Context(), c, secretRepo, private)
	want := fmt.Sprintf(`Bearer realm=%q,service="registry.docker.io",scope="repository:other/app:pull"`, h.TokenURL())
	if got := c.Challenge("other/app"); got != want {
		t.Errorf("Challenge = %s; want %s", got, want)
	}

	configured := client(t, h.URL(), func(cfg *upstream.Config) {
		cfg.AuthRealm = "https://auth.example/token"
		cfg.AuthService = "s"
	})
	want = `Bearer realm="https://auth.example/token",service="s",scope="repository:library/app:pull"`
	if got := configured.Challenge(repo); got != want {
		t.Errorf("Challenge with a realm configured = %s; want %s", got, want)
	}

	basic, private, _ := startAuthHub(t, func(cfg *hub.Config) { cfg.Basic = true })
	c = client(t, basic.URL(), nil)
	_ = read(t.Context(), c, secretRepo, private)
	if got := c.Challenge(secretRepo); got != `Basic realm="docker.io"` {
		t.Errorf("Challenge() for a registry with Basic authentication = %q; want a Basic challenge", got)
	}
}

// The client must discover that it needs credentials even if the registry hides private repositories by responding
// with 404 instead of 401.
func TestCredentialsSentForHiddenRepository(t *testing.T) {
	h, private, _ := startAuthHub(t, func(cfg *hub.Config) { cfg.Basic, cfg.Hide = true, true })
	c := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "*")} })

	if err := read(t.Context(), c, secretRepo, private); err != nil {
		t.Errorf("download with the farm's credentials failed: %v", err)
	}

	for who, identity := range map[string]upstream.Identity{
		"anonymous user":      upstream.Anonymous(),
		"user without access": upstream.ClientIdentity(basicOf("bob", "b")),
	} {
		if err := read(t.Context(), c.As(identity), secretRepo, private); !errors.Is(err, oci.ErrNameUnknown) {
			t.Errorf("download as %s returned %v; want ErrNameUnknown", who, err)
		}
	}

	plain := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.URL.Path != "/v2/" {
			w.WriteHeader(http.StatusNotFound)
		}
	})
	c = client(t, plain.URL, func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "*")} })

	for range 5 {
		if err := read(t.Context(), c, repo, private); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("download of a missing blob returned %v; want ErrNotFound", err)
		}
	}
	if n := len(plain.requests()); n != 6 {
		t.Errorf("5 reads of a missing blob sent %d requests; want 6, including 1 authentication probe", n)
	}
}

func TestReloadDropsTokensAndRedirects(t *testing.T) {
	h, private, _ := startAuthHub(t, nil)
	source := &mutableSource{}
	source.set(password)
	c := client(t, h.URL(), func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: source}}
	})
	if err := read(t.Context(), c, secretRepo, private); err != nil {
		t.Fatal(err)
	}

	h.SetPassword("ann", "new")
	source.set("new")
	h.Reset()
	if err := read(t.Context(), c, secretRepo, private); err != nil || h.Stats().TokenRequests != 0 {
		t.Errorf("download before Reload returned %v after %d token requests; want success with the cached token",
			err, h.Stats().TokenRequests)
	}

	if err := c.Reload(nil); err != nil {
		t.Fatal(err)
	}
	if err := read(t.Context(), c, secretRepo, private); err != nil {
		t.Errorf("download after Reload returned %v; want success", err)
	}
	if s := h.Stats(); s.ByUser["ann"].Tokens != 1 || s.Redirects != 1 || s.Challenges != 0 {
		t.Errorf("registry stats after Reload = %+v; want 1 token, 1 redirect and no challenges", s)
	}
}

// A mutableSource is a credential source whose password can be changed. It counts the calls to Credentials.
type mutableSource struct {
	mu       sync.Mutex
	password string
	calls    int
}

func (c *mutableSource) set(password string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.password = password
}

func (c *mutableSource) Credentials(context.Context) (upstream.Credentials, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls++
	return upstream.Credentials{Username: "ann", Password: upstream.Secret(c.password)}, nil
}

func (c *mutableSource) callCount() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.calls
}
