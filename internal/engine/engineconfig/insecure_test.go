package engineconfig

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// A network in insecure-registries makes setup skip most registries. A loopback network must not have that effect.
func TestInsecureRegistriesIgnoresLoopbackNetworks(t *testing.T) {
	e := Engine{Dir: t.TempDir()}
	text := `{"insecure-registries": ["old.example:5000", "127.0.0.0/8", "::1/128", "10.0.0.0/8"]}`
	if err := os.WriteFile(filepath.Join(e.Dir, daemonFile), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	want := insecureList{"old.example:5000", "10.0.0.0/8"}
	if got := (dockerInfo{}).insecureRegistries(e); !slices.Equal(got, want) {
		t.Errorf("insecureRegistries() = %q; want %q", got, want)
	}
}
