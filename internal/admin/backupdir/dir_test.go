package backupdir_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/admin/backupdir"
)

// Create changes the mode of the directory, and a backup then replaces index.json and deletes blobs.
func TestCreateAcceptsOnlyItsOwnDirectory(t *testing.T) {
	file, dir := &fstest.MapFile{}, &fstest.MapFile{Mode: os.ModeDir}
	for name, c := range map[string]struct {
		files      fstest.MapFS
		isAccepted bool
	}{
		"new file system":       {fstest.MapFS{"lost+found": dir}, true},
		"interrupted creation":  {fstest.MapFS{"pullonce-backups": dir}, true},
		"interrupted first run": {fstest.MapFS{"pullonce-backups/lock": file, "blobs": dir}, true},
		"copy without the lock": {fstest.MapFS{"pullonce-backups/3/backup.json": file, "index.json": file}, true},

		"another layout":               {fstest.MapFS{"index.json": file}, false},
		"parent of a backup directory": {fstest.MapFS{"pullonce-backups/pullonce-backups/lock": file}, false},
		"parent of a future one":       {fstest.MapFS{"pullonce-backups": dir, "index.json": file}, false},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "backups")
			if err := os.CopyFS(path, c.files); err != nil {
				t.Fatal(err)
			}

			d, err := backupdir.Create(t.Context(), path, func(string) {})
			if err == nil {
				_ = d.Close()
			}
			if (err == nil) != c.isAccepted {
				t.Errorf("Create() = %v; want success: %t", err, c.isAccepted)
			}
		})
	}
}

func TestCreateExplainsMissingParent(t *testing.T) {
	parent := filepath.Join(t.TempDir(), "mount")

	_, err := backupdir.Create(t.Context(), filepath.Join(parent, "backups"), func(string) {})
	if want := parent + " does not exist"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Create below a missing directory = %v; want an error containing %q", err, want)
	}
}
