package catalog

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// A reset must not delete the Raft log until the replica's new identity is saved. Otherwise, the replica would forget
// its vote and could vote twice in one term under its old identity.
func TestResetKeepsLogIfIdentitySaveFails(t *testing.T) {
	dir := t.TempDir()
	log := filepath.Join(dir, logFile)
	err := errors.Join(os.WriteFile(log, nil, 0o600), os.Mkdir(filepath.Join(dir, identityFile), 0o700))
	if err != nil {
		t.Fatal(err)
	}

	l := &localReplica{cfg: Config{Dir: dir, NoSync: true}}
	if err := l.reset(); err == nil {
		t.Error("reset() succeeded although the identity path is a directory; want an error")
	}
	if _, err := os.Stat(log); err != nil {
		t.Errorf("Stat(log) after a failed reset = %v; want nil", err)
	}
}

// Every step that writes files must check the data directory, because the directory can be replaced between steps and
// Raft can take a snapshot at any time.
func TestReplicaRejectsReplacedDirectory(t *testing.T) {
	dir := t.TempDir()
	log := slog.New(slog.DiscardHandler)
	guard, err := dirguard.New(dir)
	must(t, err)
	snapshots, err := openSnapshots(dir, log)
	must(t, err)

	must(t, os.Rename(dir, dir+".hidden"))
	must(t, os.Mkdir(dir, 0o700))

	cfg := Config{Dir: dir, DirGuard: guard, Server: true, NoSync: true}
	id := identity{Raft: "a"}
	l := &localReplica{cfg: cfg, log: log}
	_, snapshotErr := watchedSnapshots{snapshots, &replica{cfg: cfg}}.Create(1, 1, 1, raft.Configuration{}, 1, nil)
	_, failed := l.start(t.Context(), id)
	for step, err := range map[string]error{
		"Create":             snapshotErr,
		"start":              failed.err,
		"reset":              l.reset(),
		"join":               l.join(t.Context(), id),
		"quarantine":         l.quarantine(t.Context(), []string{filepath.Join(dir, logFile)}),
		"writeFirstSnapshot": writeFirstSnapshot(cfg, id, state.NewView()),
	} {
		if !errors.Is(err, dirguard.ErrReplaced) {
			t.Errorf("%s returned %v after the data directory was replaced; want ErrReplaced", step, err)
		}
	}

	if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
		t.Errorf("replacement directory contains %v (error: %v); want no files", files, err)
	}
}
