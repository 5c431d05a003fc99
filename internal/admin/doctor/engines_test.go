package doctor

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// If a registry is unreachable and the engine's settings are outdated, the hint starts with the setup command.
func TestDoctorSuggestsSetupForUnreachableRegistry(t *testing.T) {
	unreachable := []engineconfig.UnreachableUpstream{{Registry: "quay.io", Fix: "add ca_file", NeedsSetup: true}}
	docker := engineconfig.Engine{Name: "docker"}

	got := checkUnreachable(docker, engineconfig.Mirror{Builtin: []string{"quay.io"}}, unreachable)[0]
	if got.Level != Failed || !strings.HasPrefix(got.Hint, "run sudo p2pctl setup docker") {
		t.Errorf("result for an unreachable registry = %+v; want a failure whose hint starts with the setup command",
			got)
	}
}

// If a registry name is an alias for another address, doctor reports a warning when the container engine has images
// under that name, and only a notice otherwise.
func TestDoctorWarnsIfImagesUseRegistryAlias(t *testing.T) {
	m := engineconfig.Mirror{
		Address:   "127.0.0.1:5000",
		Upstreams: []string{"own.example"},
		Aliases:   map[string]string{"own.example": "10.0.0.5:5000"},
	}

	for _, coverage := range []engineconfig.Coverage{engineconfig.BypassesFarm, engineconfig.PublicOnly} {
		routes := []engineconfig.Route{{Registry: "own.example", Coverage: coverage}}
		results := checkRegistries("docker", m, routes, []string{"10.0.0.5:5000"})
		if len(results) == 0 {
			t.Errorf("checkRegistries(%s) returned no results; want a notice", coverage)
		}
		for _, got := range results {
			if got.Level != Notice || !strings.Contains(got.Hint, "as localhost:5000/own.example/") {
				t.Errorf("checkRegistries(%s) includes %+v; want a notice with the image name to pull", coverage, got)
			}
		}

		if got := checkRegistries("docker", m, routes, []string{"own.example"})[0]; got.Level != Warning {
			t.Errorf("checkRegistries(%s) with images from own.example = %+v; want a warning", coverage, got)
		}
	}
}

// In Kubernetes, the hint must link to the guide instead of suggesting an existing mirror as an upstream, because that
// mirror may be another peer-to-peer cache such as Spegel.
func TestDoctorInPodLinksToKubernetesGuide(t *testing.T) {
	existing := httptest.NewServer(http.NotFoundHandler())
	defer existing.Close()
	node := httptest.NewServer(http.NotFoundHandler())
	defer node.Close()

	dir := t.TempDir()
	hosts := fmt.Appendf(nil, "[host.%q]\n[host.%q]\n", node.URL, existing.URL)
	if err := os.CopyFS(dir, fstest.MapFS{"docker.io/hosts.toml": {Data: hosts}}); err != nil {
		t.Fatal(err)
	}

	for _, problem := range []string{"", "connection refused"} {
		m := engineconfig.Mirror{
			Address:      node.Listener.Addr().String(),
			Upstreams:    []string{"docker.io"},
			LocalProblem: func(string) string { return problem },
		}

		got := fmt.Sprint(checkEngines(t.Context(), []engineconfig.Engine{engineconfig.HostsDir(dir, "")}, m))
		if !strings.Contains(got, "kubernetes.md#") || strings.Contains(got, "p2pd.yaml") {
			t.Errorf("results with upstream error %q = %s; want a link to kubernetes.md and no mention of p2pd.yaml",
				problem, got)
		}
	}
}

// k3s creates directories that the pod's user cannot read. The test replaces hosts.toml with a directory instead, which
// even root cannot read as a file.
func TestDoctorInPodSkipsUnreadableSettings(t *testing.T) {
	node := httptest.NewServer(http.NotFoundHandler())
	defer node.Close()

	dir := t.TempDir()
	if err := os.MkdirAll(dir+"/docker.io/hosts.toml", 0o700); err != nil {
		t.Fatal(err)
	}
	engines := []engineconfig.Engine{engineconfig.HostsDir(dir, "")}
	m := engineconfig.Mirror{Address: node.Listener.Addr().String(), Upstreams: []string{"docker.io"}}

	got := checkEngines(t.Context(), engines, m)
	if len(got) != 1 || got[0].Level != Notice || !strings.Contains(got[0].Text, "cannot read all of its settings") {
		t.Errorf("results = %+v; want only a notice about the unreadable settings", got)
	}

	m.Upstreams = append(m.Upstreams, "registry.example.com")
	got = checkEngines(t.Context(), engines, m)
	if !slices.ContainsFunc(got, func(r Result) bool { return r.Level == Failed }) {
		t.Errorf("results with an unconfigured registry = %+v; want a failure", got)
	}
}

// p2pd does not start if an alias of Docker Hub is an upstream, so doctor must not suggest adding one.
func TestDoctorNeverSuggestsDockerHubAlias(t *testing.T) {
	m := engineconfig.Mirror{Address: "127.0.0.1:5000", Upstreams: []string{"docker.io"}}

	if got := checkRegistries("docker", m, nil, []string{"registry-1.docker.io"}); len(got) > 0 {
		t.Errorf("results for images from registry-1.docker.io = %+v; want none", got)
	}

	got := checkRegistries("docker", m, nil, []string{"registry.hub.docker.com"})
	if len(got) != 1 || !strings.Contains(got[0].Hint, "use docker.io") {
		t.Errorf("results for images from registry.hub.docker.com = %+v; want advice to use docker.io", got)
	}
}

// Any user who can pull can put a registry name among the engine's images, so the suggested command has a placeholder.
func TestDoctorSuggestsCommandToAddRegistry(t *testing.T) {
	m := engineconfig.Mirror{Address: "127.0.0.1:5000", Upstreams: []string{"docker.io"}}
	for engine, want := range map[string]string{
		"docker":     "p2pctl setup docker --proxy --registry HOST",
		"containerd": "p2pctl setup containerd --registry HOST",
	} {
		got := checkRegistries(engine, m, nil, []string{"planted.example"})
		if len(got) != 1 || !strings.Contains(got[0].Hint, want) || strings.Contains(got[0].Hint, "planted") {
			t.Errorf("results for %s = %+v; want a hint with %q that omits the registry's name", engine, got, want)
		}
	}
}

func TestDoctorInContainerCannotSeeEngine(t *testing.T) {
	for file, want := range map[string]string{
		".dockerenv":        "notice: cannot see the host's container engine from a container",
		"run/.containerenv": "notice: cannot see the host's container engine from a container",
		"etc/hostname":      "warning: no container engine is installed",
	} {
		r := explainNoEngine(fstest.MapFS{file: {}})
		if got := fmt.Sprintf("%s: %s", r.Level, r.Text); got != want {
			t.Errorf("result with /%s = %q; want %q", file, got, want)
		}
	}
}

// Podman and CRI-O never send credentials to a mirror, so a warning about private images could not be resolved.
func TestDoctorWarnsAboutPublicOnlyIfFixable(t *testing.T) {
	m := engineconfig.Mirror{Upstreams: []string{"own.example"}}
	routes := []engineconfig.Route{{Registry: "own.example", Coverage: engineconfig.PublicOnly}}
	for engine, want := range map[string]Level{"docker": Warning, "podman": Notice, "crio": Notice} {
		if got := checkRegistries(engine, m, routes, nil); len(got) != 1 || got[0].Level != want {
			t.Errorf("results for %s = %+v; want one %s", engine, got, want)
		}
	}
}

func TestDoctorMergesBuiltinRegistries(t *testing.T) {
	m := engineconfig.Mirror{
		Upstreams: []string{"docker.io", "own.example"},
		Builtin:   []string{"gcr.io", "ghcr.io", "quay.io"},
	}
	var routes []engineconfig.Route
	var unreachable []engineconfig.UnreachableUpstream
	for _, name := range slices.Concat(m.Upstreams, m.Builtin) {
		routes = append(routes, engineconfig.Route{Registry: name, Coverage: engineconfig.ThroughFarm})
		unreachable = append(unreachable,
			engineconfig.UnreachableUpstream{Registry: name, Cause: "cannot resolve " + name, Fix: "set a proxy"})
	}

	var got []string
	docker := engineconfig.Engine{Name: "docker"}
	for _, r := range append(checkRegistries("docker", m, routes, nil), checkUnreachable(docker, m, unreachable)...) {
		got = append(got, string(r.Level)+": "+r.Text)
	}

	want := []string{
		"ok: docker.io, ghcr.io and 2 more: all pulls use the farm",
		"ok: own.example: all pulls use the farm",
		"failed: docker can reach docker.io, but the farm cannot",
		"failed: docker can reach own.example, but the farm cannot",
		"notice: docker can reach ghcr.io, quay.io and gcr.io, but the farm cannot",
	}
	if !slices.Equal(got, want) {
		t.Errorf("results are\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// A dedicated server needs no engine, but an agent or a standalone node without one is of no use.
func TestDoctorAcceptsServerWithoutEngine(t *testing.T) {
	seeds := adminapi.Addresses{Seeds: []string{"10.0.0.11:5946"}}
	for name, c := range map[string]struct {
		node adminapi.NodeStatus
		want Level
	}{
		"server":     {adminapi.NodeStatus{Trust: adminapi.NodeTrust{Server: true}, Addresses: seeds}, Notice},
		"standalone": {adminapi.NodeStatus{Trust: adminapi.NodeTrust{Server: true}}, Warning},
		"agent":      {adminapi.NodeStatus{Addresses: seeds}, Warning},
	} {
		if got := For(c.node, []Result{explainNoEngine(fstest.MapFS{})}); got[0].Level != c.want {
			t.Errorf("result on a %s node = %+v; want a %s", name, got[0], c.want)
		}
	}
}
