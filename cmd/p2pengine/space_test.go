package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPullIsRejectedAfterSnapshotterIsPurged(t *testing.T) {
	c := spaceCheck{snapshotterDir: t.TempDir()}
	if err := c.check(setup{}, 1); err != nil {
		t.Errorf("disk space check failed before the snapshotter was purged: %v", err)
	}

	if err := os.WriteFile(filepath.Join(c.snapshotterDir, "purged"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if c.check(setup{}, 1) == nil {
		t.Error("disk space check succeeded after the snapshotter was purged; want an error")
	}
}
