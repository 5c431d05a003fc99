package engineconfig

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

var everyRegistry = Mirror{
	Address: "127.0.0.1:5000", Upstreams: []string{"docker.io", "ghcr.io", "quay.io"},
}

// mirrored returns the names of the directories in certs.d whose hosts.toml has the mirror.
func mirrored(e Engine) string {
	var names []string
	paths, _ := filepath.Glob(filepath.Join(e.Dir, "certs.d", "*", hostsFile))
	for _, path := range paths {
		file, _ := read(path)
		if urls, _ := hosts(file.Text); startsWith(urls, everyRegistry) {
			names = append(names, filepath.Base(filepath.Dir(path)))
		}
	}
	return strings.Join(names, " ")
}

func TestSetupWritesHostsFilesThatBreakNoOtherSetting(t *testing.T) {
	for _, c := range []struct{ engine, file, text, want string }{
		{"containerd", "config.toml", "", "docker.io ghcr.io quay.io"},
		{"docker", "daemon.json", "{}", "ghcr.io quay.io"},
		{"docker", "daemon.json", `{"insecure-registries": ["quay.io"]}`, "ghcr.io"},
		{"docker", "daemon.json", `{"insecure-registries": ["10.0.0.0/8"]}`, ""},
		{"docker", "certs.d/quay.io/ca.crt", "", "ghcr.io"},
		{"docker", "certs.d/docker.io/hosts.toml", "[host.a]", "docker.io ghcr.io quay.io"},
	} {
		e, _ := engineWith(t, c.engine, c.file, c.text)
		apply(t, e, everyRegistry)
		if got := mirrored(e); got != c.want {
			t.Errorf("setup %s with %s %q mirrors %q; want %q", c.engine, c.file, c.text, got, c.want)
		}
		if again, err := e.Plan(everyRegistry); len(again) > 0 || err != nil {
			t.Errorf("second Plan = %v, %v; want no change", again, err)
		}
		undo(t, e)
		if got := mirrored(e); got != "" {
			t.Errorf("after Undo, %s still mirrors %q", c.engine, got)
		}
	}
}

func TestABuiltinUpstreamIsNoReasonToFail(t *testing.T) {
	m := Mirror{
		Address: mirror.Address, Upstreams: []string{"docker.io"},
		Builtin: []string{"docker.io", "ghcr.io", "quay.io"},
	}
	e, _ := engineWith(t, "containerd", "certs.d/ghcr.io/ca.crt", "")
	apply(t, e, m)
	if got, want := mirrored(e), "docker.io quay.io"; got != want {
		t.Errorf("beside a certificate for ghcr.io, containerd mirrors %q; want %q", got, want)
	}

	e, _ = engineWith(t, "podman", "registries.conf", "[[registry]]\nprefix = 'ghcr.io'\nblocked = true")
	changes, err := e.Plan(m)
	must(t, err)
	if text := changes[0].After.Text; strings.Count(text, "prefix =") != 2 || !strings.Contains(text, "5000/quay.io") {
		t.Errorf("with ghcr.io blocked, Podman gets %q; want docker.io and quay.io", text)
	}

	byHand := HostsDir(t.TempDir(), "")
	apply(t, byHand, Mirror{Address: m.Address, Upstreams: m.Upstreams})
	must(t, byHand.Check(t.Context(), m))
}

func TestOnlyADockerThatReadsHostsFilesNeedsThem(t *testing.T) {
	const containerdStore = `[["driver-type","io.containerd.snapshotter.v1"]]`
	for _, c := range []struct {
		version, driver string
		want            error
	}{
		{"28.5.2", containerdStore, ErrInactive},
		{"28.5.2", `[["Backing Filesystem","extfs"]]`, nil},
		{"26.1.5", containerdStore, nil},
	} {
		e, program := engineWith(t, "docker", "docker", fmt.Sprintf(
			"#!/bin/sh\necho '"+
				`{"ServerVersion":%q,"DriverStatus":%s,"RegistryConfig":{"Mirrors":["http://127.0.0.1:5000/"]}}'`,
			c.version, c.driver))
		must(t, os.Chmod(program, 0o755))
		t.Setenv("PATH", e.Dir+":"+os.Getenv("PATH"))
		if err := checkDocker(t.Context(), e, mirror); !errors.Is(err, c.want) {
			t.Errorf("check of Docker %s with %s = %v; want %v", c.version, c.driver, err, c.want)
		}
		apply(t, e, mirror)
		must(t, checkDocker(t.Context(), e, mirror))
	}
}
