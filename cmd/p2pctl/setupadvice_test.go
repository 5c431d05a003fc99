package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
)

// writeTempFile writes a file in a new temporary directory, and returns its path.
func writeTempFile(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// hostsDirWithDefault returns a containerd hosts directory that applies the given settings to every registry.
func hostsDirWithDefault(t *testing.T, settings string) string {
	t.Helper()
	return filepath.Dir(filepath.Dir(writeTempFile(t, "_default/hosts.toml", settings)))
}

func TestSetupLinksToGuideIfAnotherMirrorExists(t *testing.T) {
	spegel := httptest.NewServer(http.NotFoundHandler())
	defer spegel.Close()
	args := []string{
		"setup", "containerd", "--dry-run", "--mirror=127.0.0.1:5000", "--upstreams=docker.io,farm.internal",
		"--hosts-dir", hostsDirWithDefault(t, fmt.Sprintf("[host.%q]\n", spegel.URL)),
	}

	var stdout, stderr strings.Builder
	code := run(t.Context(), args, &stdout, &stderr)

	got, want := stderr.String(), "kubernetes.md#keep-an-existing-mirror"
	if code != 0 || strings.Count(got, "\n") != 1 || !strings.Contains(got, want) {
		t.Errorf("setup exited with code %d and printed %q; want code 0 and a single line that contains %q",
			code, got, want)
	}
}

// The Helm chart mirrors registry-1.docker.io, unless that would bypass an existing mirror that the operator has not
// made a decision about.
func TestSetupInPodMirrorsDockerHubAlias(t *testing.T) {
	existing := httptest.NewServer(http.NotFoundHandler())
	defer existing.Close()
	withMirror := fmt.Sprintf("[host.%q]\n", existing.URL)

	for name, c := range map[string]struct {
		defaults, flags string
		want            bool
	}{
		"no mirror":       {"", "", true},
		"existing mirror": {withMirror, "", false},
		"explicit URL":    {withMirror, "--upstreams-with-url=docker.io", true},
	} {
		args := strings.Fields("setup containerd --dry-run --mirror=127.0.0.1:5000 --upstreams=docker.io " + c.flags)
		args = append(args, "--hosts-dir", hostsDirWithDefault(t, c.defaults))

		var out strings.Builder
		code := run(t.Context(), args, &out, &out)

		if got := strings.Contains(out.String(), "/registry-1.docker.io/hosts.toml"); code != 0 || got != c.want {
			t.Errorf("%s: setup exited with code %d and mirrors the alias: %v; want code 0 and %v\n%s",
				name, code, got, c.want, &out)
		}
	}
}

// A running Podman API service keeps its old registry settings, both after setup and after undo.
func TestSetupAdvisesPodmanServiceRestart(t *testing.T) {
	e := engineconfig.Engines()[slices.Index(engineNames(), "podman")]
	e.Dir = filepath.Dir(writeTempFile(t, "pullonce-undo.json", `{"mirrors": ["127.0.0.1:5000"]}`))
	t.Setenv("PATH", e.Dir)
	if err := os.WriteFile(filepath.Join(e.Dir, "podman"), []byte("#!/bin/sh\necho {}"), 0o755); err != nil {
		t.Fatal(err)
	}

	for _, undo := range []bool{false, true} {
		a := &app{stdout: t.Output(), stderr: t.Output()}
		plan, err := a.mirrorSetup(t.Context(), e, engineconfig.Mirror{Address: "127.0.0.1:5000"}, undo, false)
		if got := strings.Join(plan.effects, " "); err != nil || !strings.Contains(got, "try-restart podman.service") {
			t.Errorf("effects with undo = %t: %q, %v; want advice to restart podman.service", undo, got, err)
		}
	}
}

func TestSetupSummarizesFilesAndRegistries(t *testing.T) {
	plan := setupPlan{changes: []engineconfig.Change{{Path: "/etc/docker/daemon.json"}}}
	var routes []engineconfig.Route
	for _, name := range append([]string{"own.example"}, oci.BuiltinUpstreams()...) {
		plan.changes = append(plan.changes, engineconfig.Change{Path: "/etc/docker/certs.d/" + name + "/hosts.toml"})
		routes = append(routes, engineconfig.Route{Registry: name, Coverage: engineconfig.ThroughFarm})
	}
	routes[len(routes)-1].Coverage = engineconfig.BypassesFarm

	var out strings.Builder
	(&app{stdout: &out}).describe(plan, false)

	const want = `changing /etc/docker/daemon.json
changing 13 hosts.toml files in /etc/docker/certs.d
own.example                    all pulls use the farm
docker.io, ghcr.io and 8 more  all pulls use the farm
nvcr.io                        all pulls use the farm
mcr.microsoft.com              all pulls bypass the farm
`
	if got := out.String() + routesText(routes, []string{"docker.io", "nvcr.io", "own.example"}); got != want {
		t.Errorf("setup printed\n%s\nwant\n%s", got, want)
	}
}
