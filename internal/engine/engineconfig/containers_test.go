package engineconfig_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

func TestEnablingContainerPortPreservesOtherSettings(t *testing.T) {
	path := filepath.Join(t.TempDir(), "p2pd.yaml")
	plan := func(f func(string) (engineconfig.Change, error), text string) (string, error) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		c, err := f(path)
		return c.After.Text, err
	}

	for _, text := range []string{"", "#registry: {container_port: 1}\n", "registry:\n  hosts: [a] # ours"} {
		on, err := plan(engineconfig.PlanContainers, text)
		if err != nil ||
			!strings.HasPrefix(on, text) || !strings.Contains("\n"+on, "\nregistry.container_port: 5020 ") {
			t.Errorf("PlanContainers(%q) = %q, %v; want the input followed by a container_port line", text, on, err)
		}

		if again, err := plan(engineconfig.PlanContainers, on); again != on {
			t.Errorf("PlanContainers(%q) = %q, %v; want no change", on, again, err)
		}

		off, err := plan(engineconfig.PlanContainersUndo, on+"zone: a\n")
		if want := text + "\nzone: a"; err != nil || !slices.Equal(strings.Fields(off), strings.Fields(want)) {
			t.Errorf("PlanContainersUndo after an edit = %q, %v; want %q", off, err, want)
		}
	}

	for _, text := range []string{`{"zone": "a"}`, "zone: a\n...\n", "  zone: a\n"} {
		if got, err := plan(engineconfig.PlanContainers, text); err == nil {
			t.Errorf("PlanContainers(%q) = %q; want an error, because the result is invalid YAML", text, got)
		}
	}

	if got, err := plan(engineconfig.PlanContainersUndo, "registry: {container_port: 5020}\n"); err == nil {
		t.Errorf("PlanContainersUndo with a manually configured container_port = %q; want an error", got)
	}
}
