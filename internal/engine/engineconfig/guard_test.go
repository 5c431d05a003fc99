package engineconfig

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/support/filestat"
	"github.com/pullonce/pullonce/test/docpage"
)

// guardedDirs returns the space-separated names of the directories whose hosts.toml lists the guard's host.
func guardedDirs(t *testing.T, e Engine) string {
	t.Helper()
	var dirs []string
	files := filesIn(t, dockerHostsDir(e))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if strings.Contains(files[name], `[host."https://127.0.0.1:0"]`) {
			dirs = append(dirs, filepath.Dir(name))
		}
	}
	return strings.Join(dirs, " ")
}

func TestGuardsLeaveOperatorsSettingsAlone(t *testing.T) {
	const nodeDirs = "farm.internal:5000 localhost:5000"
	for name, c := range map[string]struct{ file, text, want string }{
		"default":           {daemonFile, "{}\n", "_default " + nodeDirs},
		"private CA":        {"certs.d/corp.example/ca.crt", "", "_default corp.example " + nodeDirs},
		"CA for Docker Hub": {"certs.d/docker.io/ca.crt", "", "_default " + nodeDirs},
		"own default":       {"certs.d/_default/hosts.toml", "[host.a]\n", nodeDirs},
		"empty list":        {daemonFile, `{"insecure-registries": []}`, "_default " + nodeDirs},
		"insecure registry": {daemonFile, `{"insecure-registries": ["old.example"]}`, ""},
		"insecure loopback": {daemonFile, `{"insecure-registries": ["127.0.0.0/8"]}`, ""},
	} {
		t.Run(name, func(t *testing.T) {
			e := packagedDocker(t, map[string]string{c.file: c.text})
			before := filesIn(t, e.Dir)
			apply(t, e, hostedMirror)

			if got := guardedDirs(t, e); got != c.want {
				t.Errorf("guarded directories = %q; want %q", got, c.want)
			}
			checkStableAndReversible(t, e, hostedMirror, before)
		})
	}
}

// Without a certificate, the node serves hosted images only over plain HTTP, which the default guard would forbid.
func TestGuardsExemptNodeWithoutCertificate(t *testing.T) {
	e := packagedDocker(t, nil)
	apply(t, e, hostedMirror)
	m := hostedMirror
	m.LacksTLS = true
	apply(t, e, m)

	got := guardedDirs(t, e)
	if got != "_default" || !filestat.Exists(filepath.Join(dockerHostsDir(e), "farm.internal:5000")) {
		t.Errorf("guarded directories = %q; want only _default, and a directory for farm.internal:5000", got)
	}
}

func TestGuardsSkipLinkedDirectory(t *testing.T) {
	e := packagedDocker(t, nil)
	shared := t.TempDir()
	must(t, errors.Join(replace(shared, "ca.crt", ""), os.Mkdir(dockerHostsDir(e), 0o755),
		os.Symlink(shared, filepath.Join(dockerHostsDir(e), "corp.example")),
		os.Symlink(shared, filepath.Join(dockerHostsDir(e), "localhost:5000"))))

	apply(t, e, hostedMirror)
	if got := filesIn(t, shared); len(got) != 1 {
		t.Errorf("files in the linked directory = %q; want only ca.crt", got)
	}
}

// A registry's guard becomes a mirror entry when the registry is added, and returns when it is removed.
func TestGuardsGiveWayToMirror(t *testing.T) {
	e := packagedDocker(t, map[string]string{"certs.d/corp.example/ca.crt": ""})
	before := filesIn(t, e.Dir)
	apply(t, e, hostedMirror)
	guard := textOf(t, dockerHostsDir(e), "corp.example", hostsFile)
	if !strings.Contains(guard, "corp.example/ca.crt") {
		t.Errorf("guard = %q; want it to list the registry's CA", guard)
	}

	withCorp := hostedMirror
	withCorp.Upstreams = []string{"docker.io", "corp.example"}
	apply(t, e, withCorp)
	mirrored, guarded := mirroredRegistries(e), guardedDirs(t, e)
	if !strings.Contains(mirrored, "corp.example") || strings.Contains(guarded, "corp.example") {
		t.Errorf("mirrored = %q, guarded = %q; want corp.example only among the mirrored", mirrored, guarded)
	}

	apply(t, e, hostedMirror)
	checkFile(t, filepath.Join(dockerHostsDir(e), "corp.example", hostsFile), guard)
	checkStableAndReversible(t, e, hostedMirror, before)
}

// Status reports each outdated state with the command that corrects it, and reports nothing once setup has run again.
func TestSurveyReportsOutdatedDockerSetup(t *testing.T) {
	const mirrors = `{"registry-mirrors": ["http://127.0.0.1:5000"]`
	for name, c := range map[string]struct {
		daemon, removed         string // the new daemon.json, and a pattern for the deleted directories
		wantProblem, wantNotice string
	}{
		"current":       {},
		"older release": {removed: "[_lf]*", wantNotice: "certificate settings are out of date"},
		"older release with insecure list": {
			daemon:      mirrors + `, "insecure-registries": []}`,
			removed:     "[_lf]*",
			wantProblem: "Docker 29.10 and later cannot pull",
		},
		"deleted key":  {removed: "../../p2pd/*.pem", wantProblem: "cannot read /etc/p2pd/loopback-tls.pem"},
		"other prefix": {removed: "farm.internal:*", wantProblem: "not set up for farm.internal:5000"},
		"new insecure registry": {
			daemon:      mirrors + `, "insecure-registries": ["old.example"]}`,
			wantProblem: "may ignore insecure-registries",
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := packagedDocker(t, nil)
			root := filepath.Dir(filepath.Dir(e.Dir))
			must(t, replace(root, "run/docker.sock", ""))
			apply(t, e, hostedMirror)

			if c.daemon != "" {
				must(t, replace(e.Dir, daemonFile, c.daemon))
			}
			if c.removed != "" {
				dirs, _ := filepath.Glob(filepath.Join(dockerHostsDir(e), c.removed))
				for _, dir := range dirs {
					must(t, os.RemoveAll(dir))
				}
			}

			s := SurveyHost(os.DirFS(root), hostedMirror)
			for got, want := range map[*string]string{&s.SetupProblem: c.wantProblem, &s.SetupNotice: c.wantNotice} {
				if !strings.Contains(*got, want) || strings.HasSuffix(*got, "p2pctl setup docker") != (want != "") {
					t.Errorf("survey reports %q; want %q with the command", *got, want)
				}
			}
			if err := e.CheckDockerVerification(t.Context(), hostedMirror); (err != nil) != (c.daemon+c.removed != "") {
				t.Errorf("CheckDockerVerification() = %v; want an error only if a file has changed", err)
			}

			apply(t, e, hostedMirror)
			if s := SurveyHost(os.DirFS(root), hostedMirror); s.SetupProblem+s.SetupNotice != "" {
				t.Errorf("survey after another setup reports %q; want nothing", s.SetupProblem+s.SetupNotice)
			}
		})
	}
}

// A host that enabled fast start with an earlier release gets the feature from a setup that does not restart Docker.
func TestSetupAddsLazyPullToFastStart(t *testing.T) {
	const old = `{"features": {"containerd-snapshotter":true}, "storage-driver": "pullonce"}`
	files := afterSetup(t, "docker", "run/docker.sock").with("etc/docker/daemon.json", old)
	if got := SurveyHost(files.fs(), surveyed).SetupNotice; !strings.Contains(got, "fast start has no effect") {
		t.Errorf("notice = %q; want it to mention fast start", got)
	}

	e := dockerWith(t, map[string]string{daemonFile: old})
	apply(t, e, hostedMirror)
	if got := textOf(t, e.Dir, daemonFile); !strings.Contains(got, `"lazy-pull":true`) {
		t.Errorf("daemon.json = %s; want lazy-pull enabled", got)
	}
}

// The guide's guard for a manual setup gives way to insecure-registries, and is not copied into other files.
func TestGuardsIncludeFileFromGuide(t *testing.T) {
	manual := docpage.Read(t, "../../../docs/engines.md").Take("127.0.0.1:0")
	for daemon, want := range map[string]string{"{}": "_default", `{"insecure-registries": ["old.example"]}`: ""} {
		e := dockerWith(t, map[string]string{daemonFile: daemon, "certs.d/_default/hosts.toml": manual})
		apply(t, e, hostedMirror)
		if got := guardedDirs(t, e); got != want {
			t.Errorf("guarded directories with daemon.json %s = %q; want %q", daemon, got, want)
		}
	}
}

func TestSurveyReportsOutdatedManualSetup(t *testing.T) {
	const mirrors = `{"registry-mirrors": ["http://127.0.0.1:5000"]`
	old := hostFiles{"run/docker.sock": "", "etc/docker/daemon.json": mirrors + "}"}
	for name, c := range map[string]struct {
		files hostFiles
		want  string
	}{
		"current":       {old.with("etc/docker/certs.d/_default/hosts.toml", guardEntry), ""},
		"no guard":      {old, "Docker's certificate settings are out of date"},
		"insecure list": {old.with("etc/docker/daemon.json", mirrors+`, "insecure-registries": []}`), "Docker 29.10"},
	} {
		s := SurveyHost(c.files.fs(), surveyed)
		if got := s.SetupProblem + s.SetupNotice; !strings.HasPrefix(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: survey reports %q; want %q", name, got, c.want)
		}
	}
}

// Docker reports the first host's error for a failed download, so the guard in _default would hide the proxy's
// messages, such as the reason for a block.
func TestGuardsListProxiedRegistryFirst(t *testing.T) {
	for name, c := range map[string]struct {
		file, text string
		want       bool
	}{
		"default":        {daemonFile, "{}\n", true},
		"private CA":     {"certs.d/corp.example/ca.crt", "", false},
		"CA in _default": {"certs.d/_default/ca.crt", "", false},
		"own default":    {"certs.d/_default/hosts.toml", "[host.a]\n", false},
	} {
		t.Run(name, func(t *testing.T) {
			e := packagedDocker(t, map[string]string{c.file: c.text})
			e.plannedProxy = &dockerproxy.Config{Registries: map[string]dockerproxy.Registry{"corp.example": {}}}
			m := hostedMirror
			m.Upstreams = []string{"docker.io", "corp.example"}
			before := filesIn(t, e.Dir)
			apply(t, e, m)

			text := filesIn(t, dockerHostsDir(e))["corp.example/"+hostsFile]
			if got := isGuard(text) && strings.Contains(text, `[host."https://corp.example"]`); got != c.want {
				t.Errorf("hosts.toml = %q; want a guard that lists the registry: %v", text, c.want)
			}
			checkStableAndReversible(t, e, m, before)
		})
	}
}

// The operator follows a guard's first line, which says to remove that line to keep other changes.
func TestGuardsCanBeAdoptedByOperator(t *testing.T) {
	adopted := strings.TrimPrefix(guardHeader, copyHeader) + "skip_verify = false\n" + guardEntry
	e := packagedDocker(t, map[string]string{"certs.d/_default/hosts.toml": adopted})
	before := filesIn(t, e.Dir)
	apply(t, e, hostedMirror)

	checkFile(t, filepath.Join(dockerHostsDir(e), defaultDir, hostsFile), adopted)
	checkStableAndReversible(t, e, hostedMirror, before)
}
