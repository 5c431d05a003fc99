package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestSpaceCheckRejectsPullAfterPurge(t *testing.T) {
	c := spaceCheck{snapshotterDir: t.TempDir()}
	if err := c.check(setup{}, 1); err != nil {
		t.Errorf("check() before purging the snapshotter = %v; want nil", err)
	}

	if err := os.WriteFile(filepath.Join(c.snapshotterDir, "purged"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if c.check(setup{}, 1) == nil {
		t.Error("check() after purging the snapshotter = nil; want an error")
	}
}
