package registryapi_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

const containerdAgent = "containerd/v2.4.4"

// fakeRelay relays for quay.io and hosted repositories. Its tokens repeat the request.
type fakeRelay struct{}

func (fakeRelay) RelaysTokens(repo oci.Repository) bool {
	return repo.Upstream == "quay.io" || repo.Upstream == "farm.internal"
}

func (fakeRelay) RelayToken(
	_ context.Context, repo oci.Repository, scope string, login auth.TokenLogin,
) (auth.Token, error) {
	if login.Password == "wrong" {
		return auth.Token{}, oci.ErrUnauthorized
	}
	text := fmt.Sprintf("%s %s:%s%s [%s]", repo, login.User, login.Password, login.RefreshToken, scope)
	return auth.Token{Text: text, TTL: time.Minute}, nil
}

// serveRelay starts a server whose upstreams answer every request with challenge.
func serveRelay(t *testing.T, challenge string) *httptest.Server {
	t.Helper()
	cfg := withUsers(t)
	cfg.Names.Upstreams = []string{oci.DockerHub, "quay.io", "ghcr.io"}
	cfg.Hosts = []string{"node.example"}
	cfg.Tokens = fakeRelay{}

	f := registrytest.NewHosted(t, nil)
	f.Fault = func(context.Context) error { return &auth.UnauthorizedError{Challenge: challenge} }
	return registrytest.ServeHosted(t, cfg, f)
}

// The node offers its token endpoint only to a containerd on its own host, and only for an upstream that the
// operator has configured.
func TestChallengeSpecifiesNodeOnlyForLocalContainerd(t *testing.T) {
	const original, rest = `Bearer realm="https://auth.example/\""`, `,service="quay",error="insufficient_scope"`
	server := serveRelay(t, original+rest)
	self := server.Listener.Addr().String()
	port := self[strings.LastIndex(self, ":"):]

	for name, c := range map[string]struct {
		host, path, agent, header string
		relayed                   bool
	}{
		"containerd":        {relayed: true},
		"localhost":         {host: "localhost" + port, relayed: true},
		"built-in upstream": {path: "a/b/manifests/1?ns=ghcr.io"},
		"Docker Hub":        {path: "a/b/manifests/1?ns=docker.io"},
		"no ns parameter":   {path: "quay.io/a/b/manifests/1"},
		"BuildKit":          {agent: "buildkit/v0.35"},
		"Podman":            {agent: "containers/5.42.1"},
		"host name":         {host: "node.example" + port},
		"farm name":         {host: "farm.internal" + port},
		"tunnel":            {host: "127.0.0.1:1"},
		"reverse proxy":     {header: "X-Forwarded-For"},
	} {
		host := cmp.Or(c.host, self)
		want := original
		if c.relayed {
			want = `Bearer realm="http://` + self + `/token/quay.io/a/b"`
		}
		want += rest

		got := registrytest.Send(t, server, host, "GET", "/v2/"+cmp.Or(c.path, "a/b/manifests/1?ns=quay.io"), nil,
			"User-Agent", cmp.Or(c.agent, containerdAgent), cmp.Or(c.header, "X-Other"), "10.0.0.1")
		if challenge := got.Header.Get("WWW-Authenticate"); challenge != want {
			t.Errorf("%s: challenge = %s; want %s", name, challenge, want)
		}
	}
}

func TestTokenEndpoint(t *testing.T) {
	server := serveRelay(t, "")
	const password = "grant_type=password&username=alice&password="

	for name, c := range map[string]struct {
		repo, form, agent, token string
		status                   int
	}{
		"anonymous":      {token: "quay.io/a/b : []"},
		"password":       {form: password + "a", token: "quay.io/a/b alice:a []"},
		"refresh token":  {form: "grant_type=refresh_token&refresh_token=r", token: "quay.io/a/b :r []"},
		"wrong password": {form: password + "wrong", status: http.StatusForbidden},
		"no user":        {form: "grant_type=password&password=a", status: http.StatusBadRequest},
		"large request":  {form: password + strings.Repeat("a", 1<<17), status: http.StatusBadRequest},
		"Docker Hub":     {repo: "docker.io/a/b", status: http.StatusNotFound},
		"built-in":       {repo: "ghcr.io/a/b", status: http.StatusNotFound},
		"hosted":         {repo: "farm.internal/a?scope=x&scope=y", token: "farm.internal/a : [x y]"},
		"invalid name":   {repo: "quay.io/a%22b", status: http.StatusNotFound},
		"other client":   {agent: "buildkit/v0.35", status: http.StatusNotFound},
	} {
		method := http.MethodPost
		if c.form == "" {
			method = http.MethodGet
		}

		got := registrytest.Send(t, server, server.Listener.Addr().String(), method,
			"/token/"+cmp.Or(c.repo, "quay.io/a/b"), strings.NewReader(c.form),
			"User-Agent", cmp.Or(c.agent, containerdAgent), "Content-Type", "application/x-www-form-urlencoded")
		if want := cmp.Or(c.status, http.StatusOK); got.Status != want {
			t.Errorf("%s: status = %d; want %d", name, got.Status, want)
		}
		if want := `{"access_token":"` + c.token + `","expires_in":60}` + "\n"; c.token != "" && got.Body != want {
			t.Errorf("%s: body = %s; want %s", name, got.Body, want)
		}
	}
}

// containerd rejects a token service that uses plain HTTP if the registry uses TLS.
func TestChallengeSpecifiesNodeWithTLS(t *testing.T) {
	certificate, key, err := dockerproxy.NewCertificate("test", []string{"localhost"})
	cfg := withUsers(t)
	cfg.Names.Upstreams = []string{oci.DockerHub, "quay.io"}
	cfg.Tokens = fakeRelay{}
	cfg.LocalCertFile = filepath.Join(t.TempDir(), "both.pem")
	if err := errors.Join(err, os.WriteFile(cfg.LocalCertFile, append(certificate, key...), 0o600)); err != nil {
		t.Fatal(err)
	}

	f := registrytest.NewHosted(t, nil)
	f.Fault = func(context.Context) error { return &auth.UnauthorizedError{Challenge: `Bearer realm="https://a/"`} }
	plain := registrytest.ServeHosted(t, cfg, f)
	server := httptest.NewUnstartedServer(nil)
	server.Config = registryapi.NewServer(cfg.Config, plain.Config.Handler, slog.New(slog.DiscardHandler))
	server.Listener = registryapi.Listener(cfg.Config, server.Listener)
	server.Start()
	defer server.Close()

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	client := server.Client()
	client.Transport.(*http.Transport).TLSClientConfig = &tls.Config{RootCAs: roots}

	origin := strings.Replace(server.URL, "http://127.0.0.1", "https://localhost", 1)
	request, _ := http.NewRequestWithContext(t.Context(), http.MethodHead, origin+"/v2/a/manifests/1?ns=quay.io", nil)
	request.Header.Set("User-Agent", containerdAgent)
	response, err := client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	_ = response.Body.Close()

	want := `Bearer realm="` + origin + `/token/quay.io/a"`
	if got := response.Header.Get("WWW-Authenticate"); got != want {
		t.Errorf("challenge = %s; want %s", got, want)
	}
}
