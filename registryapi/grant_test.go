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

// A grant is a secret that p2pengine uses to authorize a pull. It gives read-only access to a single repository, and is
// valid only over loopback (P6).
func TestEngineGrantAllowsOnlyLocalReads(t *testing.T) {
	const (
		secret    = "SECRET"
		grantHost = "127.0.0.1:05000"
		plainHost = "127.0.0.1:5000"
		farmHost  = registrytest.HostedPrefix + ":5000"
	)
	cfg := withUsers(t)
	cfg.Grants = p2pengineapi.Grants(func(presented string, repo oci.Repository) bool {
		return presented == secret && repo.Path == "team/app"
	})
	f := registrytest.NewHosted(t, nil)
	server := registrytest.ServeHosted(t, cfg, f)

	blob, manifest := pushAs(t, server, basicAuth("alice"), "team/app", "1")
	_, other := pushAs(t, server, basicAuth("alice"), "team/other", "1")
	base := "/v2/" + registrytest.HostedPrefix + "/team/"
	granted := base + "app/manifests/" + manifest.String()
	short := "/v2/team/app/manifests/" + manifest.String()
	password := func(text string) []string {
		return []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte("p2pengine:"+text))}
	}
	docker := func(text string) []string {
		return []string{"User-Agent", "docker/26.1.5 os/linux UpstreamClient(" + p2pengineapi.UserAgent(text) + ")"}
	}

	for _, c := range []struct {
		name, host, method, path string
		header                   []string
		allowed, wantBasic       bool
	}{
		{"Docker ping", plainHost, "GET", "/v2/", docker(secret), true, false},
		{"Docker manifest request", plainHost, "GET", granted, docker(secret), true, false},
		{"Docker blob request", plainHost, "HEAD", base + "app/blobs/" + blob.String(), docker(secret), true, false},
		{"Podman ping", grantHost, "GET", "/v2/", nil, false, true},
		{"Podman manifest request", grantHost, "GET", granted, password(secret), true, false},
		{"containerd without password", plainHost, "HEAD", granted + "?ns=" + grantHost, nil, false, true},
		{"containerd with password", plainHost, "HEAD", granted + "?ns=" + grantHost, password(secret), true, false},
		{"real name", farmHost, "GET", short, password(p2pengineapi.Password(secret)), true, false},
		{"real name, wrong secret", farmHost, "GET", short, password(p2pengineapi.Password("guess")), false, false},
		{"real name, push", farmHost, "PUT", short, password(p2pengineapi.Password(secret)), false, true},
		{"no grant", plainHost, "GET", granted, nil, false, false},
		{"wrong secret in User-Agent", plainHost, "GET", granted, docker("guess"), false, false},
		{"wrong password", grantHost, "GET", granted, password("guess"), false, false},
		{"empty password", grantHost, "GET", granted, password(""), false, false},
		{
			"another repository", grantHost, "GET", base + "other/manifests/" + other.String(), password(secret), false,
			false,
		},
		{"repository listing", plainHost, "GET", "/v2/_catalog", docker(secret), false, false},
		{"push", plainHost, "POST", base + "app/blobs/uploads/", docker(secret), false, false},
		{"delete", grantHost, "DELETE", granted, password(secret), false, false},
	} {
		got := registrytest.Send(t, server, c.host, c.method, c.path, nil, c.header...)
		gotBasic := strings.HasPrefix(got.Header.Get("WWW-Authenticate"), "Basic")
		allowed := got.Status == http.StatusOK
		if !allowed && got.Status != http.StatusUnauthorized && got.Status != http.StatusForbidden {
			t.Errorf("%s: status = %d; want 200, 401 or 403", c.name, got.Status)
		}
		if allowed != c.allowed || gotBasic != c.wantBasic {
			t.Errorf("%s: status = %d, Basic challenge = %v; want allowed = %v, Basic challenge = %v",
				c.name, got.Status, gotBasic, c.allowed, c.wantBasic)
		}
	}

	// Requests created by httptest have the remote address 192.0.2.1.
	local := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	forwarded := httptest.NewRequestWithContext(local, "GET", "http://"+plainHost+granted, nil)
	forwarded.Header.Set("User-Agent", docker(secret)[1])
	w := httptest.NewRecorder()
	registrytest.NewHostedHandler(t, cfg, f).ServeHTTP(w, forwarded)
	if w.Code != http.StatusUnauthorized {
		t.Errorf("GET with a grant from a remote host = %d; want 401", w.Code)
	}
}
