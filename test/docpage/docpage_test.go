package docpage

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestReadSectionLoadsOnlyItsBlocks(t *testing.T) {
	block := func(text string) string { return "\n```sh\n" + text + "\n```\n" }
	text := "# Guide\n\n## Swarm mode\n" + block("before") +
		"\n## Swarm\n" + block("# comment\nfirst") +
		"\n### Deploy\n" + block("second") +
		"\n## Uninstall\n" + block("last")
	path := filepath.Join(t.TempDir(), "guide.md")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	for heading, want := range map[string][]string{
		"Swarm":     {"# comment\nfirst\n", "second\n"},
		"Uninstall": {"last\n"},
	} {
		if got := ReadSection(t, path, heading).blocks; !slices.Equal(got, want) {
			t.Errorf("blocks of section %q = %q; want %q", heading, got, want)
		}
	}
}
