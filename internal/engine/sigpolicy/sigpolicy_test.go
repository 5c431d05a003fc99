package sigpolicy_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/sigpolicy"
)

func write(t testing.TB, path, text string) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestLookupUsesMostSpecificScope(t *testing.T) {
	policy, err := sigpolicy.Read(write(t, filepath.Join(t.TempDir(), "policy.json"), `{
		"default": [{"type": "global"}],
		"transports": {"docker": {
			"": [{"type": "transport"}],
			"*.io": [{"type": "domain"}],
			"*.example.io": [{"type": "subdomain"}],
			"ghcr.io": [{"type": "registry"}],
			"ghcr.io/team": [{"type": "namespace"}],
			"ghcr.io/team/web": [{"type": "repository"}],
			"ghcr.io/team/web:1": [{"type": "tag"}],
			"ghcr.io/team/web@sha256:1": [{"type": "digest"}]
		}}
	}`))
	if err != nil {
		t.Fatal(err)
	}

	for name, want := range map[string]string{
		"ghcr.io/team/web@sha256:1":      "digest",
		"ghcr.io/team/web@sha256:2":      "repository",
		"ghcr.io/team/webapp@sha256:1":   "namespace",
		"ghcr.io/teams/web":              "registry",
		"ghcr.io:5000/team/web":          "domain",
		"a.b.example.io:5000/team/web":   "subdomain",
		"example.io/team/web":            "domain",
		"127.0.0.1:05000/ghcr.io/team/a": "transport",
	} {
		rule, isDefault := policy.Lookup(name)
		if len(rule) != 1 || rule[0].Type != want || isDefault != (want == "transport") {
			t.Errorf("Lookup(%s) = %v, %t; want the %s rule", name, rule, isDefault, want)
		}
	}
}

func TestPathsFallBackToVendorPolicy(t *testing.T) {
	root := t.TempDir()
	t.Setenv("HOME", filepath.Join(root, "root"))
	dir := filepath.Join(root, "etc/containers")
	home := filepath.Join(root, "root/.config/containers/policy.json")

	want := []string{filepath.Join(root, "usr/share/containers/policy.json"), home}
	if got := sigpolicy.Paths(dir); !slices.Equal(got, want) {
		t.Errorf("Paths without a file in /etc = %q; want %q", got, want)
	}

	want[0] = write(t, filepath.Join(dir, "policy.json"), "{}")
	if got := sigpolicy.Paths(dir); !slices.Equal(got, want) {
		t.Errorf("Paths with a file in /etc = %q; want %q", got, want)
	}
}
