package main

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

func TestExistingMirrorAdviceMentionsCredentials(t *testing.T) {
	got := existingMirrorsText("docker", []engineconfig.ExistingMirror{{Registry: "docker.io", URL: "https://corp"}})
	for _, want := range []string{"password_file", "shared", "without credentials"} {
		if !strings.Contains(got, want) {
			t.Errorf("advice does not contain %q:\n%s", want, got)
		}
	}
}
