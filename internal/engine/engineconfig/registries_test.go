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
		if reason := unmirroredReason(e, "ghcr.io"); !strings.Contains(reason, name) {
			t.Errorf("reason for skipping ghcr.io = %q; want it to mention %s", reason, name)
		}
		if reason := unmirroredReason(e, "eu.ghcr.io"); (reason != "") != strings.Contains(text, wildcard) {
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
