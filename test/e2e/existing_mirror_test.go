//go:build system

package e2e

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// startDockerd starts a dockerd that the shell's docker and systemctl commands control.
func (s *shell) startDockerd(config map[string]any, flags ...string) {
	s.t.Helper()
	d, err := s.h.StartDockerd(s.w.ctx, config, flags...)
	if err != nil {
		s.t.Fatal(err)
	}
	s.program("docker", `PATH=/usr/bin:$REAL exec docker --host unix://`+d.Socket()+` "$@"`)
	s.program("systemctl", fmt.Sprintf(`test "$*" = "reload docker" && kill -HUP %d`, d.PID()))
}

func TestSetupDoesNotBypassExistingMirror(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker")
	company := w.upstream(t, "company", hub.Config{}, netfarm.OneName("mirror.corp"))
	w.image(t, company, "library/app", "1", images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(1, 4096)})
	hosts := w.hosts(t, "h", 1)
	node := w.nodes(t, hosts, "")[0]
	s := newShell(t, w, hosts[0], "docker")
	s.startDockerd(map[string]any{"registry-mirrors": []string{"https://mirror.corp"}})

	const keep = `"docker.io": {url: "https://mirror.corp"}`
	s.run("cp /etc/docker/daemon.json original; p2pctl setup docker || echo exit $?",
		keep, `"docker.io": {url: "https://registry-1.docker.io"}`, "credentials", "^exit 1$")
	s.run("cmp original /etc/docker/daemon.json")

	// If --mirror is given or Docker already uses the node, setup only warns about the existing mirror.
	s.run("p2pctl setup docker --mirror 127.0.0.1:5000 --upstreams docker.io", keep, "^5 files changed")
	s.run("p2pctl setup docker", keep, "^0 files changed")
	s.run(`p2pctl doctor --image "" || true`, "^‼ docker .*mirror.corp")

	s.run("p2pctl setup docker --undo")
	node.Kill()
	w.nodes(t, hosts, "upstreams: {"+keep+"}")
	s.run("p2pctl setup docker 2>warnings; test ! -s warnings; docker pull app:1", "^5 files changed")
	s.awaitServed()
}

func TestSetupFailsIfDockerdHasMirrorFlag(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker")
	s := newShell(t, w, w.hosts(t, "h", 1)[0], "docker")
	s.startDockerd(nil, "--registry-mirror=http://localhost:5000")

	const file = " /etc/docker/daemon.json"
	s.run("cp"+file+" original; p2pctl setup docker --mirror 127.0.0.1:5000 --upstreams docker.io || echo exit $?",
		`--registry-mirror.*"registry-mirrors": \["http://localhost:5000"\]`, "^exit 1$")
	s.run("cmp original" + file)

	// setup --undo repairs a host that has both the --registry-mirror flag and the registry-mirrors key.
	s.run(`echo '{"registry-mirrors": ["http://127.0.0.1:5000"], "debug": true}' >` + file)
	s.run(`echo '{"mirrors": ["127.0.0.1:5000"]}' >/etc/docker/pullonce-undo.json`)
	s.run("p2pctl setup docker --undo --reload-timeout 1s; cat"+file, `^{ "debug": true}$`)
}

// Image names must resolve to the same images after p2pctl setup as before (P16). In this test, containerd already uses
// one mirror for all registries, and the node uses the upstream settings that p2pctl setup suggests for that mirror.
func TestSetupKeepsMirrorSharedByAllRegistries(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "containerd")
	hosts := w.hosts(t, "h", 1)

	backends := map[string]http.Handler{}
	want := map[string]*images.Image{}
	for i, name := range []string{"docker.io", "ghcr.io"} {
		registry, err := hub.Start(hub.Config{AuthOff: true, NoRedirect: true})
		must(t, err)
		defer registry.Close()
		target, err := url.Parse(registry.URL())
		must(t, err)

		backends[name] = httputil.NewSingleHostReverseProxy(target)
		spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(i), 4096)}
		want[name] = w.image(t, registry, "acme/app", "1", spec)
	}

	listener, err := hosts[0].Listen(w.ctx, "tcp", "127.0.0.1:8080")
	must(t, err)
	route := func(w http.ResponseWriter, r *http.Request) {
		cmp.Or(backends[r.URL.Query().Get("ns")], backends["docker.io"]).ServeHTTP(w, r)
	}
	mirror := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.HandlerFunc(route)}}
	mirror.Start()
	defer mirror.Close()

	s := newShell(t, w, hosts[0], "containerd")
	s.run(`PATH=$REAL; mkdir -p containerd/certs.d/_default
echo '[host."http://127.0.0.1:8080"]' >containerd/certs.d/_default/hosts.toml`)
	s.startContainerd("[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/etc/containerd/certs.d'\n")

	keep := []string{`"docker.io": {url: "http://127.0.0.1:8080"}`, `"ghcr.io": {url: "http://127.0.0.1:8080"}`}
	s.until("p2pctl setup containerd --dry-run --mirror 127.0.0.1:5000 --upstreams docker.io", keep...)
	w.nodes(t, hosts, "builtin_upstreams: []\nupstreams: {"+strings.Join(keep, ", ")+"}")
	s.run("p2pctl setup containerd --reload-timeout 3m", "^(docker.io, )?ghcr.io.* all pulls use the farm$")

	socket := filepath.Join(s.binds["/run"], "containerd/containerd.sock")
	for name, image := range want {
		got, err := netfarm.PullByCRI(w.ctx, socket, noAuth, name+"/acme/app:1")
		if err != nil || got != image.Config.Digest.String() {
			t.Errorf("pull of %s/acme/app:1 = %s, %v; want %s", name, got, err, image.Config.Digest)
		}
	}
	s.awaitServed()
}
