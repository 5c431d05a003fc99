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
