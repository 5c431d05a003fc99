package engineconfig

import (
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
)

const hubAlias = "registry-1.docker.io"

// Engines treat registry-1.docker.io as a registry of its own, so setup configures it together with docker.io.
func TestHubAliasIsMirroredWithDockerHub(t *testing.T) {
	const (
		hostsPath  = "certs.d/registry-1.docker.io/hosts.toml"
		dropInPath = "registries.conf.d/zz-pullonce.conf"
	)
	for _, c := range []struct{ engine, path, want string }{
		{"docker", hostsPath, `[host."http://127.0.0.1:5000"]`},
		{"containerd", hostsPath, `[host."http://127.0.0.1:5000"]`},
		{"podman", dropInPath, `"127.0.0.1:5000/registry-1.docker.io"`},
	} {
		e, _ := engineWith(t, c.engine, "unrelated", "")
		isMirrored := func() bool {
			file, _ := read(filepath.Join(e.Dir, c.path))
			return strings.Contains(file.Text, c.want)
		}

		apply(t, e, mirror)
		if !isMirrored() {
			t.Errorf("%s: %s does not contain %s after setup", c.engine, c.path, c.want)
		}

		apply(t, e, mirror.Skip("docker.io"))
		if isMirrored() {
			t.Errorf("%s: %s contains %s although setup skipped docker.io", c.engine, c.path, c.want)
		}
	}
}

// The node records a test pull from the alias under docker.io.
func TestHubAliasProbeQueriesDockerHub(t *testing.T) {
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("ns") != "docker.io" {
			w.WriteHeader(http.StatusNoContent)
		}
	}))
	defer node.Close()

	m := Mirror{Address: node.Listener.Addr().String()}
	if seen, err := m.hasSeen(t.Context(), hubAlias, "pullonce-probe/x"); !seen || err != nil {
		t.Errorf("hasSeen(%s) = %v, %v; want true", hubAlias, seen, err)
	}
}

// The proxy's entry for docker.io also covers the alias, which therefore needs no hosts.toml.
func TestHubAliasSharesProxyEntry(t *testing.T) {
	e, _ := engineWith(t, "docker", daemonFile, "{}")
	plan := ProxyPlan{config: dockerproxy.Config{Registries: map[string]dockerproxy.Registry{"docker.io": {}}}}

	apply(t, e, mirror)
	apply(t, e.After(plan), mirror)

	if got, want := mirroredRegistries(e), "docker.io ghcr.io"; got != want {
		t.Errorf("registries with a hosts.toml = %q; want %q", got, want)
	}
}

// Setup leaves the alias to its existing mirror until the operator sets the url of docker.io. The advice must not list
// the alias as an upstream, because p2pd would not start.
func TestHubAliasKeepsExistingMirror(t *testing.T) {
	existing := serveStatus(t, 404, "{}")
	for name, c := range map[string]struct {
		dir      string
		m        Mirror
		wantSkip bool
	}{
		"own mirror":       {hubAlias, Mirror{}, true},
		"default mirror":   {defaultDir, Mirror{}, true},
		"node not running": {defaultDir, Mirror{NotRunning: true}, true},
		"explicit URL":     {hubAlias, Mirror{ExplicitURL: []string{"docker.io"}}, false},
	} {
		c.m.Address = mirror.Address
		c.m.Upstreams = []string{"docker.io"}
		e := HostsDir(t.TempDir(), "")
		editFile(t, filepath.Join(e.Dir, c.dir, hostsFile), "", "[host.'"+existing+"']\n")

		found := e.ExistingMirrors(t.Context(), c.m, nil, false)

		isSkipped := slices.ContainsFunc(found, func(x ExistingMirror) bool {
			return x.Registry == hubAlias && x.BlocksSetup
		})
		if isSkipped != c.wantSkip {
			t.Errorf("%s: ExistingMirrors = %+v; want the alias skipped: %v", name, found, c.wantSkip)
		}
		for _, x := range found {
			for _, setting := range []string{x.KeepSetting(), x.BypassSetting()} {
				if !strings.HasPrefix(setting, `"docker.io": `) {
					t.Errorf("%s: suggested setting = %s; want an entry for docker.io", name, setting)
				}
			}
		}
	}
}
