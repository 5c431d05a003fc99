package engineconfig

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestPodmanErrorsNameOverridingFile(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("PATH", home)
	must(t, os.WriteFile(filepath.Join(home, "podman"), []byte("#!/bin/sh\necho {}"), 0o755))
	e := Engines()[slices.IndexFunc(Engines(), func(e Engine) bool { return e.Name == "podman" })]
	e.Dir = t.TempDir()
	own := filepath.Join(home, ".config/containers/registries.conf")

	for _, hasFile := range []bool{false, true} {
		must(t, Change{Path: own, After: Content{Exists: hasFile}}.write())

		p, err := e.inspect(t.Context(), e, mirror)
		must(t, err)
		if strings.Contains(p.advice, own) != hasFile {
			t.Errorf("advice after a failed test pull = %q; want it to mention %s: %t", p.advice, own, hasFile)
		}

		err = e.Check(t.Context(), mirror)
		if !errors.Is(err, ErrInactive) || strings.Contains(fmt.Sprint(err), own) != hasFile {
			t.Errorf("Check() = %v; want ErrInactive that mentions %s: %t", err, own, hasFile)
		}
	}
}

// CRI-O shares Podman's files, but reads them only when it starts or reloads.
func TestPodmanSetupReloadsActiveCRIO(t *testing.T) {
	for isActive, want := range map[bool]string{false: "", true: "reload crio\nreload crio\n"} {
		bin := t.TempDir()
		t.Setenv("PATH", bin)
		log := filepath.Join(bin, "calls")
		script := fmt.Sprintf("#!/bin/sh\nif [ $1 = is-active ]; then %t; else echo $* >>%s; fi", isActive, log)
		must(t, os.WriteFile(filepath.Join(bin, "systemctl"), []byte(script), 0o755))

		e := Engines()[slices.IndexFunc(Engines(), func(e Engine) bool { return e.Name == "podman" })]
		fake, _ := engineWith(t, "podman", "registries.conf", "")
		e.Dir = fake.Dir
		e.inspect = fake.inspect

		for range 2 { // the second run changes nothing
			apply(t, e, mirror)
		}
		undo(t, e)

		if got, _ := read(log); got.Text != want {
			t.Errorf("systemctl calls with CRI-O active = %t: %q; want %q", isActive, got.Text, want)
		}
	}
}

// podmanWithFiles returns a Podman engine on a host that has the given files, keyed by their paths below the root.
func podmanWithFiles(t *testing.T, files map[string]string) Engine {
	t.Helper()
	e, _ := engineWith(t, "podman", "registries.conf", "")
	root := e.Dir
	e.Dir = filepath.Join(root, "etc/containers")

	for name, text := range files {
		path := filepath.Join(root, name)
		must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		must(t, os.WriteFile(path, []byte(text), 0o644))
	}
	return e
}

const blockGHCR = "[[registry]]\nlocation = 'ghcr.io'\nblocked = true\n"

// Podman 6 reads these files too, and setup's drop-in would replace their entries.
func TestSetupKeepsPodman6Rules(t *testing.T) {
	const (
		redirect = "[[registry]]\nprefix = 'ghcr.io'\nlocation = 'proxy.test/ghcr'\n"
		wildcard = "[[registry]]\nprefix = '*.ghcr.io'\nblocked = true\n"
	)
	for name, text := range map[string]string{
		"usr/share/containers/registries.conf":                        blockGHCR,
		"usr/share/containers/registries.conf.d/a.conf":               redirect,
		"usr/share/containers/registries.rootful.conf.d/a.conf":       blockGHCR,
		"usr/share/containers/registries.rootless.conf.d/a.conf":      blockGHCR,
		"usr/share/containers/registries.rootless.conf.d/1000/a.conf": blockGHCR,
		"etc/containers/registries.rootful.conf.d/a.conf":             redirect,
		"etc/containers/registries.rootless.conf.d/a.conf":            blockGHCR + wildcard,
		"etc/containers/registries.rootless.conf.d/1000/a.conf":       blockGHCR,
	} {
		e := podmanWithFiles(t, map[string]string{name: text})
		apply(t, e, mirror)

		file, _ := read(dropInOf(e))
		if strings.Contains(file.Text, "ghcr.io") || !strings.Contains(file.Text, "docker.io") {
			t.Errorf("setup with a rule in %s wrote %q; want only docker.io", name, file.Text)
		}
		if reason := podmanFilesOf(t, e).unmirroredReason(e, "ghcr.io"); !strings.Contains(reason, name) {
			t.Errorf("reason for skipping ghcr.io = %q; want it to mention %s", reason, name)
		}
		reason := podmanFilesOf(t, e).unmirroredReason(e, "eu.ghcr.io")
		if (reason != "") != strings.Contains(text, wildcard) {
			t.Errorf("reason for skipping eu.ghcr.io with %q = %q; want one only for a wildcard", text, reason)
		}
	}
}

func TestSetupIgnoresUnaffectedPodman6Rules(t *testing.T) {
	for name, files := range map[string]map[string]string{
		"longer prefix": {
			"usr/share/containers/registries.conf": "[[registry]]\nlocation = 'ghcr.io/team'\nblocked = true\n",
		},
		"overridden in /etc": {
			"usr/share/containers/registries.conf":          blockGHCR,
			"usr/share/containers/registries.conf.d/a.conf": blockGHCR,
			"etc/containers/registries.conf":                "",
			"etc/containers/registries.conf.d/a.conf":       "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := podmanWithFiles(t, files)
			apply(t, e, mirror)

			if file, _ := read(dropInOf(e)); !strings.Contains(file.Text, "ghcr.io") {
				t.Errorf("setup wrote %q; want a mirror for ghcr.io", file.Text)
			}
		})
	}
}

func podmanFilesOf(t *testing.T, e Engine) podmanFiles {
	t.Helper()
	files, err := localFiles().podmanFiles(e)
	must(t, err)
	return files
}

// sourcesOf returns the locations from which Podman pulls the images that have the given prefix, in order.
func sourcesOf(t *testing.T, e Engine, prefix string) string {
	t.Helper()
	entry := podmanFilesOf(t, e).effective[prefix]
	var locations []string
	for _, source := range append(entry.Mirrors(), entry) {
		locations = append(locations, source.Location())
	}
	return strings.Join(locations, " ")
}

// A second mirror would double the wait before Podman falls back to the registry.
func TestPodmanHasOneMirror(t *testing.T) {
	for etcHosts, want := range map[string]string{
		localhostLine:                           "localhost:5000/docker.io docker.io",
		"# DNS resolves localhost\n":            "127.0.0.1:5000/docker.io docker.io",
		localhostLine + "192.0.2.5 localhost\n": "127.0.0.1:5000/docker.io docker.io",
	} {
		e := packagedHost(t, "podman", etcHosts)
		apply(t, e, mirror)

		if got := sourcesOf(t, e, "docker.io"); got != want {
			t.Errorf("sources with %q in /etc/hosts = %q; want %q", etcHosts, got, want)
		}
	}
}

// The engine uses only the entry with the longest prefix, and also applies the entry for a host to its other ports.
func TestPodmanMirrorsLongerPrefixes(t *testing.T) {
	e := podmanWithFiles(t, map[string]string{
		"etc/containers/registries.conf": `
[[registry]]
location = "docker.io/library"
mirror = [{location = "old.test/library"}]
[[registry]]
location = "docker.io/blocked"
blocked = true
[[registry]]
prefix = "docker.io/moved"
location = "corp.test/moved"
[[registry]]
location = "ghcr.io"
blocked = true
[[registry]]
location = "ghcr.io/allowed"
[[registry]]
prefix = "git.test:8443"
location = "corp.test"`,
		"etc/containers/certs.d/git.test:7000/ca.crt":     "",
		"etc/containers/registries.rootful.conf.d/a.conf": "[[registry]]\nlocation = 'git.test:5000'\nblocked = true",
	})
	before := filesIn(t, e.Dir)
	m := Mirror{Address: mirror.Address, Upstreams: []string{"docker.io", "ghcr.io", "git.test", "git.test:7001"}}
	m.InUse = []string{"git.test:7002", "docker.io:7003"}
	apply(t, e, m)

	for prefix, want := range map[string]string{
		"docker.io/library": "127.0.0.1:5000/docker.io/library old.test/library docker.io/library",
		"docker.io/blocked": "docker.io/blocked",
		"docker.io/moved":   "corp.test/moved",
		"docker.io:443":     "127.0.0.1:5000/docker.io docker.io:443",
		"docker.io:5050":    "",
		"docker.io:7003":    "docker.io:7003",
		"ghcr.io":           "ghcr.io",
		"ghcr.io:443":       "",
		"ghcr.io/allowed":   "127.0.0.1:5000/ghcr.io/allowed ghcr.io/allowed",
		"git.test:5000":     "",
		"git.test:5050":     "git.test:5050",
		"git.test:7000":     "git.test:7000",
		"git.test:7001":     "git.test:7001",
		"git.test:7002":     "git.test:7002",
		"git.test:8443":     "corp.test",
	} {
		if got := sourcesOf(t, e, prefix); got != want {
			t.Errorf("sources of %s = %q; want %q", prefix, got, want)
		}
	}

	m.InUse = nil // the images have been removed
	checkStableAndReversible(t, e, m, before)
}

func TestPodmanKeepsWorkingNamespaceMirror(t *testing.T) {
	address := strings.TrimPrefix(serveStatus(t, 404, "{}"), "http://")
	e := podmanWithFiles(t, map[string]string{"etc/containers/registries.conf": fmt.Sprintf(
		"[[registry]]\nlocation = 'docker.io/library'\nmirror = [{location = '%s/library', insecure = true}]",
		address)})
	e.inspect = inspectRegistries

	found := e.ExistingMirrors(t.Context(), mirror, nil, false)
	want := `"docker.io": {url: "http://` + address + `"}`
	if len(found) != 1 || !found[0].BlocksSetup || found[0].KeepSetting() != want {
		t.Fatalf("ExistingMirrors = %+v; want one that blocks setup and suggests %s", found, want)
	}

	m := mirror.Keeping(found[0])
	m.NotRunning = true
	apply(t, e, m)
	route := podmanFilesOf(t, e).route(e, "docker.io", m)
	if route.Coverage != PublicOnly || !strings.Contains(route.Reason, "bypasses the farm for docker.io/library") {
		t.Errorf("route = %+v; want docker.io mirrored, except for docker.io/library", route)
	}
}

// blocking.md tells the operator to prevent direct pulls by editing the drop-in.
func TestPodmanSetupKeepsBlockedFallback(t *testing.T) {
	e := packagedHost(t, "podman", localhostLine)
	apply(t, e, mirror)
	editFile(t, dropInOf(e), "[[registry]]\n", "[[registry]]\nblocked = true\n")
	apply(t, e, mirror)

	// The entry disappears while the registry has another mirror.
	editFile(t, e.dropIn("a.conf"), "", "[[registry]]\nlocation = 'docker.io'\nmirror = [{location = 'a.test'}]")
	refresh(t, e)
	must(t, os.Remove(e.dropIn("a.conf")))
	refresh(t, e)

	for prefix, want := range map[string]bool{"docker.io": true, "docker.io:443": true, "ghcr.io": false} {
		if got := podmanFilesOf(t, e).effective[prefix].IsBlocked(); got != want {
			t.Errorf("%s is blocked = %t; want %t", prefix, got, want)
		}
	}
}
