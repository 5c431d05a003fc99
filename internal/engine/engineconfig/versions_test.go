package engineconfig

import (
	"strings"
	"testing"
)

func TestUntestedVersionComparesAllParts(t *testing.T) {
	for version, want := range map[string]string{
		"20.10.24+dfsg1": "", "29.9.1": "", "29.9.1-1~debian.12": "", "dev": "",
		"29.9.2": "29.9.2", "29.10.0-rc.1": "29.10.0", "30.0.0": "30.0.0",
	} {
		e := dockerWith(t, nil)
		e.queryDocker = fakeDockerQuery(version, classicStore)
		if got := e.UntestedVersion(t.Context()); got != want {
			t.Errorf("UntestedVersion() for Docker %s = %q; want %q", version, got, want)
		}
	}
}

func TestTestedVersionMatchesGuideAndTools(t *testing.T) {
	for engine, files := range map[string][]string{
		"docker":     {"docs/compatibility.md", "scripts/setup-test-tools.sh"},
		"containerd": {"docs/compatibility.md", "tools/containerd/go.mod"},
		"podman":     {"docs/compatibility.md"},
	} {
		version := Engine{Name: engine}.TestedVersion()
		for _, file := range files {
			if version == "" || !strings.Contains(textOf(t, "../../..", file), version) {
				t.Errorf("%s does not mention the tested version of %s, %q", file, engine, version)
			}
		}
	}
}
