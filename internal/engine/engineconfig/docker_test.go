package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
)

var everyRegistry = Mirror{
	Address:   "127.0.0.1:5000",
	Upstreams: []string{"docker.io", "ghcr.io", "quay.io"},
}

// mirroredRegistries returns a space-separated list of the registries whose hosts.toml lists the node first.
func mirroredRegistries(e Engine) string {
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

// Setup writes a hosts.toml for each upstream, unless the file would override Docker's insecure-registries setting.
func TestSetupWritesHostsFiles(t *testing.T) {
	const all = "docker.io ghcr.io quay.io registry-1.docker.io"
	for _, c := range []struct{ engine, file, text, want string }{
		{"containerd", "config.toml", "", all},
		{"docker", "daemon.json", "{}", all},
		{"docker", "daemon.json", `{"insecure-registries": ["quay.io"]}`, "docker.io ghcr.io registry-1.docker.io"},
		{"docker", "daemon.json", `{"insecure-registries": ["192.0.2.0/24"]}`, "docker.io"},
		{"docker", "certs.d/quay.io/ca.crt", "", all},
		{"docker", "certs.d/_default/hosts.toml", "[host.a]", all},
		{"docker", "certs.d/docker.io/hosts.toml", "[host.a]", all},
	} {
		e, _ := engineWith(t, c.engine, c.file, c.text)
		apply(t, e, everyRegistry)
		if got := mirroredRegistries(e); got != c.want {
			t.Errorf("setup of %s with file %s containing %q mirrored registries %q; want %q",
				c.engine, c.file, c.text, got, c.want)
		}

		if again, err := e.Plan(t.Context(), everyRegistry); len(again) > 0 || err != nil {
			t.Errorf("second Plan = %v, %v; want no change", again, err)
		}

		undo(t, e)
		if got := mirroredRegistries(e); got != "" {
			t.Errorf("%s: mirrored registries after Undo = %q; want none", c.engine, got)
		}
	}
}

func TestSetupTreatsBuiltinUpstreamsAsOptional(t *testing.T) {
	m := Mirror{
		Address:   mirror.Address,
		Upstreams: []string{"docker.io"},
		Builtin:   []string{"docker.io", "ghcr.io", "quay.io"},
	}

	e, _ := engineWith(t, "containerd", "certs.d/ghcr.io/hosts.toml", "invalid")
	apply(t, e, m)
	if got, want := mirroredRegistries(e), "docker.io quay.io registry-1.docker.io"; got != want {
		t.Errorf("mirrored registries with an invalid hosts.toml for ghcr.io = %q; want %q", got, want)
	}

	e, _ = engineWith(t, "podman", "registries.conf", "[[registry]]\nprefix = 'ghcr.io'\nblocked = true")
	changes, err := e.Plan(t.Context(), m)
	must(t, err)
	if text := changes[0].After.Text; strings.Contains(text, "ghcr.io") || !strings.Contains(text, "5000/quay.io") {
		t.Errorf("Podman configuration with ghcr.io blocked = %q; want only Docker Hub and quay.io", text)
	}

	manual := HostsDir(t.TempDir(), "")
	apply(t, manual, Mirror{Address: m.Address, Upstreams: m.Upstreams})
	must(t, manual.Check(t.Context(), m))
}

const (
	containerdStore = "io.containerd.snapshotter.v1"
	classicStore    = ""
)

// fakeDockerQuery returns a queryDocker stub that reports the given version and image store, with the node as a mirror.
// It reports the current insecure-registries in daemon.json.
func fakeDockerQuery(version, store string) func(context.Context, Engine) (dockerInfo, error) {
	info := dockerInfo{ServerVersion: version, DriverStatus: [][2]string{{"driver-type", store}}}
	info.RegistryConfig.Mirrors = []string{mirror.url() + "/"}
	return func(_ context.Context, e Engine) (dockerInfo, error) {
		info := info
		info.RegistryConfig.IndexConfigs = map[string]struct{ Secure bool }{}
		file, _ := read(filepath.Join(e.Dir, daemonFile))
		listed, _ := daemonInsecure(file.Text)
		for _, registry := range listed {
			info.RegistryConfig.IndexConfigs[registry] = struct{ Secure bool }{}
		}
		return info, nil
	}
}

// Running setup again must update the hosts.toml files after Docker's version or image store changes. The cases run in
// order on the same host.
func TestSetupAdaptsHostsFileToDockerVersion(t *testing.T) {
	const host = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"%s]\n"
	plain, withReferrers := fmt.Sprintf(host, ""), fmt.Sprintf(host, `, "referrers"`)
	e, _ := engineWith(t, "docker", daemonFile, "{}")

	for _, c := range []struct {
		version, store, want string
		wantErr              error
		needsSetup           bool
	}{
		{"26.1.5", containerdStore, "", nil, false},
		{"28.5.2", containerdStore, plain, ErrInactive, false},
		{"29.0.4", containerdStore, plain, nil, false},
		{"29.8.1", containerdStore, withReferrers, nil, true},
		{"28.5.2", containerdStore, plain, nil, true},
		{"29.8.1", classicStore, "", nil, false},
	} {
		e.queryDocker = fakeDockerQuery(c.version, c.store)
		if err := checkDocker(t.Context(), e, mirror); !errors.Is(err, c.wantErr) {
			t.Errorf("checking Docker %s with image store %q returned %v; want %v", c.version, c.store, err, c.wantErr)
		}

		info, _ := e.queryDocker(t.Context(), e)
		if got := dockerRoute(t.Context(), e, info, mirror, "ghcr.io"); got.NeedsSetup != c.needsSetup {
			t.Errorf("route to ghcr.io for Docker %s with image store %q = %+v; want NeedsSetup = %v",
				c.version, c.store, got, c.needsSetup)
		}

		apply(t, e, mirror)
		checkFile(t, filepath.Join(e.Dir, "certs.d/ghcr.io", hostsFile), c.want)
		must(t, checkDocker(t.Context(), e, mirror))
	}
}
