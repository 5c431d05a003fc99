package engineconfig

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

var mirror = Mirror{Address: "127.0.0.1:5000", Upstreams: []string{"docker.io", "ghcr.io"}}

// engineWith returns an engine whose temporary configuration directory contains the given file. The engine needs no
// reload, and reports every mirror as active.
func engineWith(t *testing.T, name, file, text string) (e Engine, path string) {
	t.Helper()
	e = Engines()[slices.IndexFunc(Engines(), func(e Engine) bool { return e.Name == name })]
	e.Dir = t.TempDir()
	e.Reload = ""
	e.beforeUndo = nil
	e.reloadOthers = nil

	e.check = func(context.Context, Engine, Mirror) error { return nil }
	e.inspect = func(context.Context, Engine, Mirror) (prober, error) {
		return prober{expect: func(string) Route { return Route{Coverage: BypassesFarm} }}, nil
	}
	e.queryDocker = fakeDockerQuery("28.5.2", containerdStore)

	path = filepath.Join(e.Dir, file)
	must(t, errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644)))
	return e, path
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func apply(t *testing.T, e Engine, m Mirror) {
	t.Helper()
	changes, err := e.Plan(t.Context(), m)
	must(t, err)
	_, err = e.Apply(t.Context(), m, changes)
	must(t, err)
}

func undo(t *testing.T, e Engine) {
	t.Helper()
	changes, err := e.PlanUndo()
	must(t, err)
	must(t, e.Undo(t.Context(), changes))
}

func TestSetupAndUndoKeepOtherSettings(t *testing.T) {
	const (
		host = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"
		v2   = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n"
		v3   = "version = 3\n[plugins.other]\nconfig_path = ''\n[plugins.'io.containerd.cri.v1.images'.registry]\n"
	)

	hostWithCA := strings.Replace(host, "\n", "\n  ca = \"a\"\n", 1)

	// An empty undone field means that Undo must restore the original text exactly.
	for _, c := range []struct{ engine, file, before, after, undone string }{
		{"docker", "daemon.json", "", "{\n  \"registry-mirrors\": [\"http://127.0.0.1:5000\"]\n}\n", "{}\n"},
		{
			"docker", "daemon.json", "{\n\t\"z\": 1e3\n}",
			"{\n  \"registry-mirrors\": [\"http://127.0.0.1:5000\"],\n\t\"z\": 1e3\n}", "",
		},
		{
			"docker", "daemon.json", `{"z":1, "registry-mirrors": ["https://a", "http://localhost:5000/"] }`,
			`{"z":1, "registry-mirrors": ["http://127.0.0.1:5000","https://a"] }`,
			`{"z":1, "registry-mirrors": ["https://a"] }`,
		},
		{"containerd", "config.toml", v2 + "# note", v2 + "  config_path = \"DIR/certs.d\"\n# note", ""},
		{"containerd", "config.toml", v3 + `config_path = ""`, v3 + `config_path = "DIR/certs.d"`, ""},
		{
			"containerd", "config.toml", "version = 2\n",
			strings.Replace(v2, "\n", "\n\n", 1) + "  config_path = \"DIR/certs.d\"\n", "",
		},
		{
			"containerd", "certs.d/ghcr.io/hosts.toml", "server = 'a'\n\n[host.b]\n",
			"server = 'a'\n\n" + host + "[host.b]\n", "",
		},
		{"containerd", "certs.d/ghcr.io/hosts.toml", "ca = 'a'", "ca = 'a'\n" + hostWithCA, "ca = 'a'\n"},
		{"containerd", "certs.d/_default/hosts.toml", "ca = 'a'", "ca = 'a'", ""},
	} {
		e, path := engineWith(t, c.engine, c.file, c.before)
		apply(t, e, mirror)
		if got, _ := read(path); got.Text != strings.ReplaceAll(c.after, "DIR", e.Dir) {
			t.Errorf("setup changed %q to %q; want %q", c.before, got.Text, c.after)
		}

		if again, err := e.Plan(t.Context(), mirror); len(again) > 0 || err != nil {
			t.Errorf("second Plan = %v, %v; want no change", again, err)
		}

		apply(t, e, Mirror{Address: "127.0.0.1:5001", Upstreams: mirror.Upstreams})
		undo(t, e)
		if got, _ := read(path); got != (Content{cmp.Or(c.undone, c.before), true}) {
			t.Errorf("file after Undo = %v; want %q", got, cmp.Or(c.undone, c.before))
		}
	}
}

func TestPlanRejectsIncompatibleConfig(t *testing.T) {
	for _, c := range []struct{ engine, file, text, want string }{
		{"docker", "daemon.json", `{"a": 1,}`, "invalid character"},
		{"docker", "daemon.json", "null", "not a JSON object"},
		{"containerd", "config.toml", "[plugins.cri.registry.mirrors.a]", "registry.mirrors"},
		{"containerd", "certs.d/ghcr.io/hosts.toml", "[host.a]\n[host.'http://127.0.0.1:5000']", "first host"},
		{"podman", "registries.conf", "[registries.block]", "version 2"},
		{"podman", "registries.conf", "[[registry]]\nprefix = 'docker.io'\nlocation = 'a.test'", "redirects"},
		{"crio", "registries.conf.d/a.conf", "[[registry]]\nprefix = '*.io'\nlocation = 'a.test'", "redirects"},
	} {
		e, _ := engineWith(t, c.engine, c.file, c.text)
		if _, err := e.Plan(t.Context(), mirror); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("Plan with %s %q = %v; want an error containing %q", c.file, c.text, err, c.want)
		}
	}
}

func TestSetupAndUndoFollowSymlink(t *testing.T) {
	e, target := engineWith(t, "docker", "target", "{}")
	must(t, os.Symlink(target, filepath.Join(e.Dir, "daemon.json")))

	apply(t, e, mirror)
	checkFile(t, target, "{\n  \"registry-mirrors\": [\"http://127.0.0.1:5000\"]\n}")

	undo(t, e)
	checkFile(t, target, "{}")
}

func TestPlanRejectsConflictInImportedContainerdConfig(t *testing.T) {
	e, _ := engineWith(t, "containerd", "conf.d/a.toml", "[plugins.cri.registry.mirrors.a]")
	editFile(t, filepath.Join(e.Dir, "config.toml"), "", "imports = ['conf.d/*.toml']")
	if _, err := e.Plan(t.Context(), mirror); err == nil || !strings.Contains(err.Error(), "imported file") {
		t.Errorf("Plan = %v; want an error about the imported file", err)
	}
}

// Setup must refuse to set config_path if containerd would lose certificates as a result. Recent versions read Docker's
// certs.d directory only while config_path is unset.
func TestPlanRefusesToHideDockerCertsFromContainerd(t *testing.T) {
	for version, wantError := range map[string]bool{"v1.7.24": false, "v2.4.2": true} {
		e, program := engineWith(t, "containerd", "containerd", "#!/bin/sh\necho containerd "+version)
		must(t, os.Chmod(program, 0o755))
		t.Setenv("PATH", e.Dir)
		editFile(t, filepath.Join(e.Dir, "../docker/certs.d/a.test/ca.crt"), "", "a")

		_, err := e.Plan(t.Context(), mirror)
		if (err != nil) != wantError || err != nil && !strings.Contains(err.Error(), "a.test/ca.crt") {
			t.Errorf("Plan for containerd %s = %v; want an error about ca.crt: %v", version, err, wantError)
		}
	}
}
