package engineconfig

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

// refresh calls Refresh, and checks that a second call changes nothing. A query would start a Docker that is stopping.
func refresh(t *testing.T, e Engine) {
	t.Helper()
	if e.queryDocker != nil {
		e.queryDocker = func(context.Context, Engine) (dockerInfo, error) {
			t.Error("Refresh queried Docker")
			return dockerInfo{}, nil
		}
	}

	_, err := e.Refresh(t.Context())
	must(t, err)
	if again, err := e.Refresh(t.Context()); len(again) > 0 || err != nil {
		t.Fatalf("second Refresh = %v, %v; want no change", again, err)
	}
}

func TestRefreshFollowsLaterSettings(t *testing.T) {
	const (
		entry  = "[[registry]]\nlocation = 'ghcr.io'\n"
		other  = "[[registry.mirror]]\nlocation = 'a.example'\n"
		team   = "[[registry]]\nlocation = 'ghcr.io/team'\n"
		dropIn = "registries.conf.d/" + mirrorsDropIn
		ghcr   = "certs.d/ghcr.io/hosts.toml"
		others = "certs.d/_default/hosts.toml"
		corp   = "certs.d/corp.example/"
	)

	// After the operator creates file, derived must contain has, and must not contain lacks.
	for _, c := range []struct{ engine, file, text, derived, has, lacks string }{
		{"podman", "registries.conf", entry + "blocked = true\n", dropIn, "docker.io", "ghcr.io"},
		{
			"podman", "registries.conf.d/a.conf", "[[registry]]\nprefix = '*.io'\nlocation = 'a.test'",
			dropIn, "", "ghcr.io",
		},
		{"podman", "registries.conf", entry + other, dropIn, "docker.io", "ghcr.io"},
		{"podman", "registries.rootful.conf.d/a.conf", entry + "blocked = true\n", dropIn, "docker.io", "ghcr.io"},
		{"podman", "registries.conf", entry + "insecure = false\n", dropIn, "insecure = false", "a.example"},
		{"podman", "registries.conf", team, dropIn, "localhost:5000/ghcr.io/team", "a.example"},
		{"podman", "registries.conf", team + other, dropIn, "localhost:5000/ghcr.io", "team"},
		{"podman", "certs.d/ghcr.io:7000/ca.crt", "a", "registries.conf.d/" + portsDropIn, "ghcr.io:7000", "5050"},
		{"containerd", others, "server = 'https://a.example'\n", ghcr, "", "5000"},
		{"containerd", others, "[host.'https://a.example']\n", ghcr, "", "5000"},
		{"containerd", others, "skip_verify = true\n", ghcr, "skip_verify", "a.example"},
		{"containerd", "certs.d/ghcr.io/ca.crt", "a", ghcr, "ca.crt", "a.example"},
		{"docker", "certs.d/ghcr.io/ca.crt", "a", ghcr, "ca.crt", "a.example"},
		{"docker", corp + "ca.crt", "a", corp + hostsFile, guardHost, "5000"},
	} {
		e := packagedHost(t, c.engine, localhostLine)
		apply(t, hosted(e), hosting)
		before := etcFiles(t, e)
		refresh(t, e)
		checkEtcFiles(t, e, "after a refresh without changes", before)
		original := textOf(t, e.Dir, c.derived)

		editFile(t, filepath.Join(e.Dir, c.file), "", c.text)
		refresh(t, e)
		if got := textOf(t, e.Dir, c.derived); !strings.Contains(got, c.has) || strings.Contains(got, c.lacks) {
			t.Errorf("%s after adding %q to %s = %q; want %q without %q",
				c.derived, c.text, c.file, got, c.has, c.lacks)
		}

		must(t, os.Remove(filepath.Join(e.Dir, c.file)))
		refresh(t, e)
		isPermanent := filepath.Base(c.derived) == portsDropIn
		if got := textOf(t, e.Dir, c.derived); got != original && !isPermanent {
			t.Errorf("%s after removing %s = %q; want %q", c.derived, c.file, got, original)
		}
	}
}

func TestRefreshFollowsDaemonFile(t *testing.T) {
	e := packagedHost(t, "docker", localhostLine)
	apply(t, e, hosting)
	before := etcFiles(t, e)

	const setting = `{"insecure-registries": ["ghcr.io"],`
	editFile(t, filepath.Join(e.Dir, daemonFile), "{", setting)
	edited := textOf(t, e.Dir, daemonFile)
	refresh(t, e)
	for _, dir := range []string{"ghcr.io", defaultDir} {
		if filestat.Exists(filepath.Join(dockerHostsDir(e), dir)) {
			t.Errorf("certs.d/%s still exists; want it removed, because it overrides insecure-registries", dir)
		}
	}
	checkFile(t, filepath.Join(e.Dir, daemonFile), edited)

	editFile(t, filepath.Join(e.Dir, daemonFile), setting, "{")
	refresh(t, e)
	checkEtcFiles(t, e, "after the setting was removed", before)
}

// An empty directory exempts a registry from the settings in _default.
func TestRefreshKeepsExemptionFromDefault(t *testing.T) {
	e := packagedHost(t, "containerd", localhostLine)
	must(t, os.MkdirAll(filepath.Join(e.Dir, "certs.d/ghcr.io"), 0o755))
	apply(t, e, hosting)
	before := textOf(t, e.Dir, "certs.d/ghcr.io", hostsFile)

	editFile(t, filepath.Join(e.Dir, "certs.d", defaultDir, hostsFile), "", "[host.'https://a.example']\n")
	refresh(t, e)

	checkFile(t, filepath.Join(e.Dir, "certs.d/ghcr.io", hostsFile), before)
}

func TestRefreshKeepsOperatorsEdits(t *testing.T) {
	const (
		node   = "[host.\"http://127.0.0.1:5000\"]"
		ghcr   = "certs.d/ghcr.io/hosts.toml"
		dropIn = "registries.conf.d/" + mirrorsDropIn
	)

	// An empty old value deletes the file.
	for _, c := range []struct{ engine, file, old, replacement string }{
		{"docker", daemonFile, `"http://127.0.0.1:5000"`, ""},
		{"docker", ghcr, node, "[host.'https://ghcr.io']"},
		{"docker", ghcr, "", ""},
		{"docker", "certs.d/_default/hosts.toml", "", ""},
		{"containerd", ghcr, node, "server = 'http://127.0.0.1:5000'\n" + node},
		{"containerd", ghcr, "", ""},
		{"containerd", "certs.d/farm.internal/hosts.toml", "", ""},
		{"containerd", "config.toml", "config_path", "# config_path"},
		{"podman", dropIn, "[[registry]]\n", "[[registry]]\n  insecure = false\n"},
		{"podman", dropIn, "", ""},
		{"podman", "certs.d/localhost:5000/" + trustedName, "", ""},
	} {
		e := packagedHost(t, c.engine, localhostLine)
		apply(t, hosted(e), hosting)
		if path := filepath.Join(e.Dir, c.file); c.old == "" {
			must(t, os.Remove(path))
		} else {
			editFile(t, path, c.old, c.replacement)
		}
		before := etcFiles(t, e)

		refresh(t, e)

		checkEtcFiles(t, e, "after a refresh that follows an edit of "+c.file, before)
	}
}

func TestRefreshFollowsChangeDuringSetup(t *testing.T) {
	e := packagedHost(t, "docker", localhostLine)
	changes, err := e.Plan(t.Context(), hosting)
	must(t, err)
	editFile(t, filepath.Join(dockerHostsDir(e), "ghcr.io/ca.crt"), "", "a certificate")
	_, err = e.Apply(t.Context(), hosting, changes)
	must(t, err)

	refresh(t, e)

	if got := textOf(t, dockerHostsDir(e), "ghcr.io", hostsFile); !strings.Contains(got, "ca.crt") {
		t.Errorf("hosts.toml = %q; want it to list the certificate that was added during setup", got)
	}
}

func TestRefreshAddsNodeOnceKeptMirrorIsGone(t *testing.T) {
	e := packagedHost(t, "podman", localhostLine)
	editFile(t, e.dropIn("a.conf"), "", "[[registry]]\nlocation = 'ghcr.io'\nmirror = [{location = 'a.test'}]")
	apply(t, e, hosting.Keeping(ExistingMirror{Registry: "ghcr.io", URL: "https://a.test"}))
	refresh(t, e)
	kept := sourcesOf(t, e, "ghcr.io")

	must(t, os.Remove(e.dropIn("a.conf")))
	refresh(t, e)

	if got := sourcesOf(t, e, "ghcr.io"); kept != "a.test ghcr.io" || got != "localhost:5000/ghcr.io ghcr.io" {
		t.Errorf("sources with and without the mirror = %q, %q; want the mirror and then the node", kept, got)
	}
}
