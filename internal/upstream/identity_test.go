package upstream_test

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

const secretRepo = "team/app"

func pattern(t *testing.T, text string) auth.Pattern {
	t.Helper()
	p, err := auth.ParsePattern(text)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// rule returns a credential rule that authenticates as the user ann for matching repositories.
func rule(t *testing.T, match string) upstream.Rule {
	t.Helper()
	return upstream.Rule{Match: pattern(t, match), Source: upstream.Credentials{Username: "ann", Password: password}}
}

func basicOf(user, pass string) upstream.Secret {
	return upstream.Secret("Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+pass)))
}

// startAuthHub starts a mock registry with a public repository and a private repository that only the user ann can
// read. It returns the digest of one blob in each.
func startAuthHub(t *testing.T, change func(*hub.Config)) (h *hub.Hub, private, public oci.Digest) {
	t.Helper()
	cfg := hub.Config{
		Users:   map[string]string{"ann": password, "bob": "b"},
		Private: map[string][]string{secretRepo: {"ann"}},
	}
	if change != nil {
		change(&cfg)
	}

	h = startHub(t, cfg)
	private, _ = putBlob(t, h, secretRepo, 1000)
	public, _ = putBlob(t, h, repo, 1000)
	return h, private, public
}

func read(ctx context.Context, c *upstream.Client, path string, d oci.Digest) error {
	body, err := c.Stream(ctx, path, d, 0, -1)
	if err != nil {
		return err
	}
	_, err = io.Copy(io.Discard, body)
	return errors.Join(err, body.Close())
}

func TestIdentityDeterminesPermissions(t *testing.T) {
	for _, basic := range []bool{false, true} {
		h, private, public := startAuthHub(t, func(cfg *hub.Config) { cfg.Basic = basic })
		farm := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "team/*")} })

		for _, row := range []struct {
			name     string
			identity upstream.Identity
			path     string
			blob     oci.Digest
			want     bool
		}{
			{"anonymous user", upstream.Anonymous(), repo, public, true}, // No challenge is cached yet.
			{"anonymous user", upstream.Anonymous(), secretRepo, private, false},
			{"anonymous user", upstream.Anonymous(), repo, public, true},
			{"farm identity", upstream.Farm(), secretRepo, private, true},
			{"farm identity", upstream.Farm(), repo, public, true},
			{"bob", upstream.ClientIdentity(basicOf("bob", "b")), secretRepo, private, false},
			{"bob", upstream.ClientIdentity(basicOf("bob", "b")), repo, public, true},
			{"ann", upstream.ClientIdentity(basicOf("ann", password)), secretRepo, private, true},
			{"ann with a wrong password", upstream.ClientIdentity(basicOf("ann", "x")), secretRepo, private, false},
			{"unsupported auth scheme", upstream.ClientIdentity("Digest username=ann"), repo, public, false},
			{"malformed credentials", upstream.ClientIdentity("Basic !"), repo, public, false},
			{"forged token", upstream.ClientIdentity("Bearer abc"), secretRepo, private, false},
			{"empty Authorization header", upstream.ClientIdentity(""), repo, public, true},
			{"farm identity after rejected clients", upstream.Farm(), secretRepo, private, true},
		} {
			err := read(t.Context(), farm.As(row.identity), row.path, row.blob)
			if row.want && err != nil || !row.want && !oci.IsDenial(err) {
				t.Errorf("Basic auth = %v, identity = %s: download from %s returned %v; want access allowed = %v",
					basic, row.name, row.path, err, row.want)
			}
		}

		if err := read(t.Context(), farm, secretRepo, private); err != nil {
			t.Errorf("download with the default identity returned %v; want success with the farm's credentials", err)
		}
	}
}

func TestAnonymousIdentitySendsNoCredentials(t *testing.T) {
	var mu sync.Mutex
	seen := ""
	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		mu.Lock()
		seen += q.Header.Get("Authorization") + q.URL.RawQuery + "\n"
		mu.Unlock()
		switch {
		case q.URL.Path == "/token":
			_, _ = w.Write([]byte(`{"token":"t"}`))
		case q.Header.Get("Authorization") == "":
			challengeTo(w, r.URL+"/token")
		default:
			_, _ = w.Write([]byte("data"))
		}
	})

	c := client(t, r.URL, func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{rule(t, "*")}
		cfg.Username = "ann"
		cfg.Password = password
	})

	for range 2 { // The second request uses the cached challenge.
		if err := read(t.Context(), c.As(upstream.Anonymous()), repo, digestOf([]byte("data"))); err != nil {
			t.Fatal(err)
		}
	}
	if strings.Contains(seen, "Basic") || strings.Contains(seen, "account") {
		t.Errorf("anonymous requests contained credentials; want none:\n%s", seen)
	}

	if c.As(upstream.Anonymous()).HasCredentials(repo) || !c.HasCredentials(repo) {
		t.Errorf("HasCredentials() = %v for the anonymous identity and %v for the farm; want false and true",
			c.As(upstream.Anonymous()).HasCredentials(repo), c.HasCredentials(repo))
	}
}

func TestCredentialsUseFirstMatchingRule(t *testing.T) {
	h, private, public := startAuthHub(t, nil)
	bob := upstream.Rule{Match: pattern(t, "*"), Source: upstream.Credentials{Username: "bob", Password: "b"}}
	c := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "team/*"), bob} })

	for path, d := range map[string]oci.Digest{secretRepo: private, repo: public} {
		if err := read(t.Context(), c, path, d); err != nil {
			t.Errorf("download from repository %s failed: %v", path, err)
		}
	}
	if by := h.Stats().ByUser; by["ann"].Tokens != 1 || by["bob"].Tokens != 1 || by[""].Tokens != 0 {
		t.Errorf("Stats().ByUser = %+v; want 1 token each for ann and bob, and no anonymous token", by)
	}

	for path, want := range map[string]bool{secretRepo: true, repo: false} {
		c := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "team/*")} })
		if got := c.HasCredentials(path); got != want {
			t.Errorf("HasCredentials(%s) = %v; want %v", path, got, want)
		}
	}
}

// A client's bearer token is forwarded unchanged to the registry, but never to a token service or another host.
func TestClientTokenSentOnlyToRegistry(t *testing.T) {
	var mu sync.Mutex
	foreignSaw := ""
	foreign := serve(t, func(w http.ResponseWriter, q *http.Request) {
		mu.Lock()
		foreignSaw += q.Header.Get("Authorization")
		mu.Unlock()
		_, _ = w.Write([]byte("data"))
	})

	elsewhere := strings.Replace(foreign.URL, "127.0.0.1", "localhost", 1)
	var r *registry
	r = serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.Header.Get("Authorization") != "Bearer of-the-client" {
			challengeTo(w, r.URL+"/token")
			return
		}
		http.Redirect(w, q, elsewhere, http.StatusTemporaryRedirect)
	})
	c := client(t, r.URL, nil)

	err := read(t.Context(), c.As(upstream.ClientIdentity("bearer  of-the-client")), repo, digestOf([]byte("data")))
	if err != nil {
		t.Error(err)
	}

	err = read(t.Context(), c.As(upstream.ClientIdentity("Bearer another")), repo, digestOf(nil))
	if !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download with an invalid token returned %v; want ErrUnauthorized", err)
	}

	for _, q := range r.requests() {
		if strings.Contains(q, "/token") {
			t.Errorf("requests = %v; want no token request", r.requests())
		}
	}
	if len(r.requests()) != 2 || foreignSaw != "" {
		t.Errorf("registry received %d requests and the redirect target received Authorization %q; want 2 and none",
			len(r.requests()), foreignSaw)
	}
}

func TestClientPasswordNotSentToUntrustedRealm(t *testing.T) {
	foreign := serve(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{"token":"t"}`)) })
	realm := strings.Replace(foreign.URL, "127.0.0.1", "localhost", 1)
	r := serve(t, func(w http.ResponseWriter, _ *http.Request) { challengeTo(w, realm) })
	c := client(t, r.URL, nil)

	for range 2 {
		err := read(t.Context(), c.As(upstream.ClientIdentity(basicOf("ann", password))), repo, digestOf(nil))
		if !errors.Is(err, oci.ErrUnauthorized) || strings.Contains(err.Error(), password) {
			t.Errorf("download with an untrusted token service returned %v; want ErrUnauthorized without the password",
				err)
		}
	}

	if len(foreign.requests()) != 0 {
		t.Errorf("untrusted token service received requests %v; want none", foreign.requests())
	}
	if got := c.Challenge(repo); got != "" {
		t.Errorf("Challenge() with an untrusted realm = %q; want an empty string", got)
	}
}

// Rejected client credentials do not invalidate the farm's cached token or challenge.
func TestRejectedClientDoesNotInvalidateFarmToken(t *testing.T) {
	h, private, _ := startAuthHub(t, nil)
	farm := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "*")} })
	if err := read(t.Context(), farm, secretRepo, private); err != nil {
		t.Fatal(err)
	}

	for i := range 10 {
		_ = read(t.Context(), farm.As(upstream.ClientIdentity(basicOf("ann", fmt.Sprint("wrong", i)))), secretRepo,
			private)
		_ = read(t.Context(), farm.As(upstream.ClientIdentity("Bearer wrong")), secretRepo, private)
	}

	h.Reset()
	another, _ := putBlob(t, h, secretRepo, 500)
	if err := read(t.Context(), farm, secretRepo, another); err != nil {
		t.Fatal(err)
	}
	if s := h.Stats(); s.Challenges != 0 || s.TokenRequests != 0 {
		t.Errorf("download with a cached token needed %d challenges and %d token requests; want 0 of each",
			s.Challenges, s.TokenRequests)
	}
}

func TestIdentityIsolatesConcurrentClients(t *testing.T) {
	users := map[string]string{}
	var names []string
	for i := range 16 {
		names = append(names, fmt.Sprintf("user%02d", i))
		users[names[i]] = fmt.Sprintf("pass%02d", i)
	}

	h := startHub(t, hub.Config{Users: users})
	blobs := map[string]oci.Digest{}
	for _, name := range names {
		blobs[name], _ = putBlob(t, h, "of/"+name, 100)
		h.SetReaders("of/"+name, name)
	}
	c := client(t, h.URL(), nil)

	var wg sync.WaitGroup
	for i, name := range names {
		for _, owner := range []string{name, names[(i+1)%len(names)]} {
			wg.Go(func() {
				err := read(t.Context(), c.As(upstream.ClientIdentity(basicOf(name, users[name]))), "of/"+owner,
					blobs[owner])
				if owner == name && err != nil || owner != name && !oci.IsDenial(err) {
					t.Errorf("download as %s from %s's repository returned %v; want access for the owner only",
						name, owner, err)
				}
			})
		}
	}
	wg.Wait()

	for _, name := range names {
		if by := h.Stats().ByUser[name]; by.Requests != 1 {
			t.Errorf("registry authorized %d requests for %s; want 1", by.Requests, name)
		}
	}
}

func TestRedirectCacheIsPerIdentity(t *testing.T) {
	h, private, _ := startAuthHub(t, nil)
	farm := client(t, h.URL(), func(cfg *upstream.Config) { cfg.Credentials = []upstream.Rule{rule(t, "*")} })
	if err := read(t.Context(), farm, secretRepo, private); err != nil {
		t.Fatal(err)
	}

	for name, identity := range map[string]upstream.Identity{
		"anonymous user":      upstream.Anonymous(),
		"user without access": upstream.ClientIdentity(basicOf("bob", "b")),
		"forged token":        upstream.ClientIdentity("Bearer x"),
	} {
		if err := read(t.Context(), farm.As(identity), secretRepo, private); !oci.IsDenial(err) {
			t.Errorf("%s: download after the farm cached a redirect returned %v; want an authorization error",
				name, err)
		}
	}

	before := h.Stats().Redirects
	if err := read(t.Context(), farm, secretRepo, private); err != nil || h.Stats().Redirects != before {
		t.Errorf("farm's second download returned %v after %d new redirects; want success with the cached redirect",
			err, h.Stats().Redirects-before)
	}
}

func TestStreamResumesWithSameIdentity(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": password}, NoRedirect: true})
	d, data := putBlob(t, h, secretRepo, 300_000)
	h.SetReaders(secretRepo, "ann")
	if _, err := h.AddFault(hub.Fault{Kind: hub.Blob, Do: hub.CutAt, At: 100_000, Count: 1}); err != nil {
		t.Fatal(err)
	}
	c := client(t, h.URL(), nil)

	s, err := c.As(upstream.ClientIdentity(basicOf("ann", password))).Stream(t.Context(), secretRepo, d, 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()

	got, err := io.ReadAll(s)
	if err != nil {
		t.Fatal(err)
	}
	checkBytes(t, "blob", got, data)
	if by := h.Stats().ByUser; by["ann"].Requests != 2 || by[""].Requests != 0 || c.Stats().Retries != 1 {
		t.Errorf("requests by user = %+v with %d retries; want 2 requests from ann and 1 retry", by, c.Stats().Retries)
	}
}

func TestCredentialsRedactedWhenFormatted(t *testing.T) {
	id := upstream.ClientIdentity(basicOf("ann", password))
	creds := upstream.Credentials{Username: "ann", Password: password, IdentityToken: password, Token: password}
	cfg := upstream.Default()
	cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: creds}}

	text := fmt.Sprintf("%v %+v %#v %s %v %+v %#v %+v %#v", id, id, id, id, creds, creds, creds, cfg, cfg)
	if strings.Contains(text, password) || strings.Contains(text, string(basicOf("ann", password))[6:]) {
		t.Errorf("formatted output contains the password; want it redacted: %s", text)
	}
}
