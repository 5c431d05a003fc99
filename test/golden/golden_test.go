package golden_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/golden"
)

// A recorder captures failure messages instead of failing the test.
type recorder struct {
	testing.TB
	output string
}

func (r *recorder) Errorf(format string, args ...any) { r.output += fmt.Sprintf(format, args...) }

func TestCheckPrintsOnlyDifferences(t *testing.T) {
	if golden.Updating() {
		t.Skip("Check does not compare files with -update")
	}

	stored := "first\n" + strings.Repeat("unchanged\n", 100)
	path := filepath.Join(t.TempDir(), "output.golden")
	if err := os.WriteFile(path, []byte(stored), 0o644); err != nil {
		t.Fatal(err)
	}

	golden.Check(t, path, stored, "identical output must pass")

	r := &recorder{TB: t}
	golden.Check(r, path, stored+"added\n", "some advice")
	if !strings.Contains(r.output, "\n+added\n") || !strings.Contains(r.output, "some advice") {
		t.Errorf("Check() reported %q; want the added line and the advice", r.output)
	}
	if strings.Contains(r.output, "first\n") {
		t.Errorf("Check() reported %q; want no lines that are far from the change", r.output)
	}
}
