package atomicfile_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

func TestWriteDoesNotUseTempDir(t *testing.T) {
	path := filepath.Join(t.TempDir(), "state")
	tmp := t.TempDir()
	t.Setenv("TMPDIR", tmp)
	before := time.Unix(1, 0)
	if err := os.Chtimes(tmp, before, before); err != nil {
		t.Fatal(err)
	}

	if err := atomicfile.Write(path, []byte("new"), 0o600); err != nil {
		t.Fatal(err)
	}

	if got, err := os.ReadFile(path); string(got) != "new" {
		t.Errorf("ReadFile() = %q, %v; want %q", got, err, "new")
	}
	if info, err := os.Stat(tmp); err != nil || !info.ModTime().Equal(before) {
		t.Errorf("Write modified TMPDIR (Stat error: %v); want it unchanged", err)
	}
}
