package registryapi_test

import (
	"context"
	"encoding/base64"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// The grant opens only the ordered repository, only for reading, and only over loopback (P6).
func TestWhatTheGrantOfP2pengineOpens(t *testing.T) {
	const secret, grantHost, plainHost = "SECRET", "127.0.0.1:05000", "127.0.0.1:5000"
	cfg := withUsers(t)
	cfg.Grants = p2pengineapi.Grants(func(shown string, repo oci.Repository) bool {
		return shown == secret && repo.Path == "team/app"
	})
	cfg.BaseChallenge = func(*http.Request) string { return `Bearer realm="https://auth.example/token"` }
	f := registrytest.NewHosted(t, nil)
	server := registrytest.ServeHosted(t, cfg, f)
	blob, manifest := pushAs(t, server, basicOf("alice"), "team/app", "1")
	_, other := pushAs(t, server, basicOf("alice"), "team/other", "1")
	base := "/v2/" + registrytest.HostedPrefix + "/team/"
	ordered := base + "app/manifests/" + manifest.String()
	password := func(text string) []string {
		return []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte("p2pengine:"+text))}
	}
	docker := func(text string) []string {
		return []string{"User-Agent", "docker/26.1.5 os/linux UpstreamClient(" + p2pengineapi.UserAgent(text) + ")"}
	}

	for _, c := range []struct {
		what, host, method, path string
		header                   []string
		allowed, asksForPassword bool
	}{
		{"Docker's ping", plainHost, "GET", "/v2/", docker(secret), true, false},
		{"Docker's manifest", plainHost, "GET", ordered, docker(secret), true, false},
		{"Docker's blob", plainHost, "HEAD", base + "app/blobs/" + blob.String(), docker(secret), true, false},
		{"Podman's ping", grantHost, "GET", "/v2/", nil, false, true},
		{"Podman's manifest", grantHost, "GET", ordered, password(secret), true, false},
		{"containerd's first request", plainHost, "HEAD", ordered + "?ns=" + grantHost, nil, false, true},
		{"containerd's second request", plainHost, "HEAD", ordered + "?ns=" + grantHost, password(secret), true, false},
		{"no grant", plainHost, "GET", ordered, nil, false, false},
		{"a wrong User-Agent", plainHost, "GET", ordered, docker("guess"), false, false},
		{"a wrong password", grantHost, "GET", ordered, password(""), false, false},
		{
			"another repository", grantHost, "GET", base + "other/manifests/" + other.String(), password(secret), false,
			false,
		},
		{"the list of repositories", plainHost, "GET", "/v2/_catalog", docker(secret), false, false},
		{"a push", plainHost, "POST", base + "app/blobs/uploads/", docker(secret), false, false},
		{"a deletion", grantHost, "DELETE", ordered, password(secret), false, false},
	} {
		got := registrytest.Send(t, server, c.host, c.method, c.path, nil, c.header...)
		asks := strings.HasPrefix(got.Header.Get("WWW-Authenticate"), "Basic")
		if allowed := got.Status < http.StatusBadRequest; allowed != c.allowed || asks != c.asksForPassword {
			t.Errorf("%s: status %d, asks for a password: %v; want allowed: %v, asks: %v",
				c.what, got.Status, asks, c.allowed, c.asksForPassword)
		}
	}

	local := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	forwarded := httptest.NewRequestWithContext(local, "GET", "http://"+plainHost+ordered, nil) // from 192.0.2.1
	forwarded.Header.Set("User-Agent", docker(secret)[1])
	answer := httptest.NewRecorder()
	registrytest.NewHostedHandler(t, cfg, f).ServeHTTP(answer, forwarded)
	if answer.Code != http.StatusUnauthorized {
		t.Errorf("a request from another host: status %d; want 401", answer.Code)
	}
}
