package engineconfig

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
)

func TestAdviceSuggestsOnlyWorkingMirrors(t *testing.T) {
	for status, isAdvised := range map[int]bool{401: true, 404: true, 403: false, 500: false} {
		mirror := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != "/v2/" {
				w.WriteHeader(status)
			}
		}))
		s := registrySettings{mirrors: []string{mirror.URL}, caFile: func(string) string { return "" }}

		if fix := s.fix(t.Context(), "127.0.0.1:1"); strings.Contains(fix, mirror.URL) != isAdvised {
			t.Errorf("advice for a mirror that returns %d = %q; want mirror URL included: %v", status, fix, isAdvised)
		}
		mirror.Close()
	}
}

func TestHostsFileTreatsCustomServerAsMirror(t *testing.T) {
	for server, want := range map[string]int{
		"https://quay.io":        0,
		"https://quay.io:443/":   0,
		"http://quay.io":         1,
		"https://mirror-quay.io": 1,
	} {
		e, _ := engineWith(t, "containerd", "certs.d/quay.io/hosts.toml", `server = "`+server+`"`)
		tree := hostsTree{configPath: filepath.Join(e.Dir, "certs.d")}
		if got := tree.settings(everyRegistry, "quay.io", httpproxy.Config{}).mirrors; len(got) != want {
			t.Errorf("mirrors with server %s = %q; want %d entries", server, got, want)
		}
	}
}

// If a renewed CA certificate has a new file name, the advice must refer to the new file and require another setup.
func TestAdviceSuggestsRenewedCAFile(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	registry := server.Listener.Addr().String()
	m := Mirror{
		Address:      mirror.Address,
		Upstreams:    []string{registry},
		LocalProblem: func(string) string { return "unknown authority" },
	}

	for name, retire := range map[string]func(path string) error{
		"old CA deleted": os.Remove,
		"old CA kept":    func(path string) error { return os.Chtimes(path, time.Time{}, time.Now().Add(-time.Hour)) },
	} {
		e, _ := twoHostsDirs(t, nil)
		old, renewed := filepath.Join(e.Dir, registry, "ca1.crt"), filepath.Join(e.Dir, registry, "ca2.crt")
		editFile(t, old, "", "a")
		apply(t, e, m)
		must(t, retire(old))
		editFile(t, renewed, "", "b")

		tree := hostsTree{configPath: e.Dir}
		p := tree.fileProber(m)
		p.expect = func(registry string) Route { return tree.route(Route{Registry: registry}, m) }
		if got := p.checkUpstream(t.Context(), m, registry); !got.NeedsSetup || !strings.Contains(got.Fix, renewed) {
			t.Errorf("%s: upstream check returned %+v; want NeedsSetup and advice that mentions %s", name, got, renewed)
		}
	}
}

// A second entry for a listed registry would prevent p2pd from starting, so the advice must not suggest one.
func TestAdviceUpdatesListedUpstream(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	registry := server.Listener.Addr().String()
	m := Mirror{
		Address:      mirror.Address,
		Upstreams:    []string{registry},
		LocalProblem: func(string) string { return "unknown authority" },
	}
	e := HostsDir(t.TempDir(), "")
	editFile(t, filepath.Join(e.Dir, registry, "ca.crt"), "", "a")

	got, err := e.CheckUpstreams(t.Context(), m, false)
	if err != nil || len(got) != 1 || !strings.HasPrefix(got[0].Fix, "update the upstream") {
		t.Errorf("CheckUpstreams = %+v, %v; want advice to update the existing entry", got, err)
	}
}

func TestAdviceRedactsProxyCredentials(t *testing.T) {
	for _, user := range []*url.Userinfo{url.User("secret"), url.UserPassword("bob", "secret")} {
		line := proxyEnvironment("https", url.URL{Scheme: "http", User: user, Host: "proxy:3128"}, "")
		if want := "Environment=HTTPS_PROXY=http://USER:PASSWORD@proxy:3128"; line != want {
			t.Errorf("suggested systemd proxy setting = %q; want %q", line, want)
		}
	}
}

// With the registry proxy, setup keeps a hosts.toml only for Docker Hub and for registries that have another mirror.
func TestProxySetupRemovesRedundantHostsFiles(t *testing.T) {
	plan := ProxyPlan{config: dockerproxy.Config{
		Registries: map[string]dockerproxy.Registry{"docker.io": {}, "ghcr.io": {}, "quay.io": {}},
	}}

	for _, c := range [][3]string{
		{"daemon.json", "{}", "docker.io"},
		{"certs.d/quay.io/hosts.toml", "[host.a]", "docker.io quay.io"},
		{"certs.d/_default/hosts.toml", "[host.a]", "docker.io ghcr.io quay.io registry-1.docker.io"},
	} {
		e, _ := engineWith(t, "docker", c[0], c[1])
		for _, engine := range []Engine{e, e.After(plan)} {
			apply(t, engine, everyRegistry)
		}

		if got := mirroredRegistries(e); got != c[2] {
			t.Errorf("with %s, registries with a hosts.toml after setup --proxy = %q; want %q", c[0], got, c[2])
		}
	}
}
