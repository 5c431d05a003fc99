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

func TestAReplicaKeepsItsLogWhileItKeepsItsName(t *testing.T) {
	dir := t.TempDir()
	log := filepath.Join(dir, logFile)
	if err := errors.Join(os.WriteFile(log, nil, 0o600),
		os.Mkdir(filepath.Join(dir, identityFile), 0o700)); err != nil {
		t.Fatal(err)
	}
	l := &localReplica{cfg: Config{Dir: dir, NoSync: true}}
	if err := l.reset(); err == nil {
		t.Error("reset = nil; want an error, because a directory is in the place of the identity")
	}
	if _, err := os.Stat(log); err != nil {
		t.Errorf("Stat of the log = %v; want the log kept", err)
	}
}

// The directory can be replaced in the middle of a change, and Raft takes snapshots at any time.
func TestNoStepWritesToAReplacedDirectory(t *testing.T) {
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
	guard, err := dirguard.New(dir)
	must(t, err)
	snapshots, err := openSnapshots(dir, log)
	must(t, err)
	must(t, os.Rename(dir, dir+".hidden"))
	must(t, os.Mkdir(dir, 0o700))

	cfg, id := Config{Dir: dir, DirGuard: guard, Server: true, NoSync: true}, identity{Raft: "a"}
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
			t.Errorf("%s = %v; want ErrReplaced", step, err)
		}
	}
	if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
		t.Errorf("ReadDir = %v, %v; want no files", files, err)
	}
}
