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
