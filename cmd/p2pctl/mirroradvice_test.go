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

// A _default mirror applies to both names of Docker Hub, which share one entry in p2pd.yaml.
func TestExistingMirrorAdviceListsDockerHubOnce(t *testing.T) {
	got := existingMirrorsText("containerd", []engineconfig.ExistingMirror{
		{Registry: "docker.io", URL: "https://corp"},
		{Registry: "registry-1.docker.io", URL: "https://corp"},
	})
	if strings.Count(got, `"docker.io":`) != 2 || strings.Contains(got, `"registry-1.docker.io":`) {
		t.Errorf("advice = %s; want one entry for docker.io in each of the two alternatives", got)
	}
}
