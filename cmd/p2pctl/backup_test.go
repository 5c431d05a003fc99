package main

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/backupdir"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The sidecars of all servers may share one directory, and then wake up at the same time.
func TestRepeatedBackupsShareOneSchedule(t *testing.T) {
	testfarm.TestFor(t, time.Hour, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		dir := t.TempDir()
		d, err := backupdir.Create(t.Context(), dir, func(string) {})
		testfarm.NoError(t, err)
		testfarm.NoError(t, d.Close())
		reader, err := backupdir.Open(t.Context(), dir, func(string) {}) // lets all sidecars find a backup due
		testfarm.NoError(t, err)

		ctx, cancel := context.WithTimeout(t.Context(), 150*time.Second)
		defer cancel()
		var sidecars sync.WaitGroup
		for range 3 {
			a := &app{client: f.Nodes[0].Admin(), stdout: io.Discard, stderr: t.Output()}
			sidecars.Go(func() { a.backUpRepeatedly(ctx, dir, backupOptions{keep: 7, every: time.Minute}) })
		}
		time.Sleep(time.Second / 2)
		testfarm.NoError(t, reader.Close())
		sidecars.Wait()

		d, err = backupdir.Open(t.Context(), dir, func(string) {})
		testfarm.NoError(t, err)
		defer func() { _ = d.Close() }()
		if got, err := d.Numbers(); err != nil || !slices.Equal(got, []int{1, 2, 3}) {
			t.Errorf("backups after 150s = %v, %v; want one for each minute", got, err)
		}
	})
}

func TestBackupOnAgentCreatesNothing(t *testing.T) {
	agent := func(w http.ResponseWriter, _ *http.Request) { _ = json.NewEncoder(w).Encode(header) }
	dir := filepath.Join(t.TempDir(), "backups")

	code, out := runAgainst(t, agent, "backup", dir)
	if _, err := os.Stat(dir); err == nil || code != exitFailed ||
		!strings.Contains(out, adminapi.ErrNotServer.Error()) {
		t.Errorf("backup exited with code %d and printed %q, Stat() = %v; want a rejection and no directory",
			code, out, err)
	}
}

// The timers of all servers may share one directory.
func TestTimersShareOneDailyBackup(t *testing.T) {
	testfarm.TestFor(t, time.Hour, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		a := &app{client: f.Nodes[0].Admin(), stdout: io.Discard, stderr: t.Output()}
		dir := t.TempDir()
		for range 3 {
			testfarm.NoError(t, a.backUpForTimer(t.Context(), dir, 7))
		}
		if got, _ := filepath.Glob(dir + "/pullonce-backups/[0-9]"); len(got) != 1 {
			t.Errorf("backups = %q; want 1", got)
		}
	})
}
