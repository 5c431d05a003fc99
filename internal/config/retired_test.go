package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// readWithRetired reads a configuration, treating old.size and trust.old as retired keys.
func readWithRetired(t *testing.T, text string, environ ...string) ([]Problem, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "p2pd.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	l := read(Sources{File: path, Environ: environ}, []retiredKey{
		{path: "old.size", advice: "has no effect"},
		{path: "trust.old", advice: "use a token", isFatal: true},
	})
	return l.settings.Warnings, l.problems.err()
}

// A key that is no longer supported causes only a warning, so existing configurations still load after an upgrade (P8).
func TestRetiredKeyCausesWarning(t *testing.T) {
	for text, environ := range map[string][]string{"old: {size: 1}": nil, "old.size: 1": nil, "": {"P2PD_OLD_SIZE=1"}} {
		warnings, err := readWithRetired(t, text, environ...)
		if err != nil || len(warnings) != 1 || warnings[0].Text != "has no effect" {
			t.Errorf("loading file %q with environment %q produced warnings %v (error: %v); want one warning",
				text, environ, warnings, err)
		}
	}
}

func TestRetiredSecurityKeysAndUnknownKeysAreRejected(t *testing.T) {
	for text, want := range map[string]string{"old: {colour: red}": "unknown key", "trust: {old: 1}": "use a token"} {
		if _, err := readWithRetired(t, text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("loading configuration %q returned %v; want an error containing %q", text, err, want)
		}
	}
}
