package blobstore_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// afterCrash opens a store on a copy of the files in dir, without those that lost names.
func afterCrash(t *testing.T, dir string, lost ...string) *blobstore.Store {
	t.Helper()
	copied := t.TempDir()
	err := os.CopyFS(copied, os.DirFS(dir))
	for _, name := range lost {
		err = errors.Join(err, os.Remove(filepath.Join(copied, name)))
	}
	if err != nil {
		t.Fatal(err)
	}
	return openDir(t, copied, nil)
}

func wantPrivateRead(t *testing.T, when string, s *blobstore.Store, repo oci.Repository, want time.Time) {
	t.Helper()
	if got := s.LastPrivateRead(repo); !got.Equal(want) {
		t.Errorf("LastPrivateRead(%s) %s = %v; want %v", repo, when, got, want)
	}
}

// P6 and P9.
func TestAPrivateReadSurvivesACrashAndTheLossOfTheIndex(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, files := t.TempDir(), &fault{ops: "create", only: "private-reads"} // counts, and fails nothing
		s := openFaulty(t, files, func(c *blobstore.Config) { c.Dir = dir })
		readTogether := func() time.Time {
			var readers sync.WaitGroup
			for range 10 {
				readers.Go(func() {
					if err := s.AddPrivateRead(team); err != nil {
						t.Errorf("AddPrivateRead = %v; want nil", err)
					}
				})
			}
			readers.Wait()
			return time.Now()
		}
		first := readTogether()
		time.Sleep(time.Minute)
		wantPrivateRead(t, "after the second read", s, team, readTogether())
		if got := files.hits.Load(); got != 1 {
			t.Errorf("20 reads in two minutes wrote %d files; want 1", got)
		}
		restarted := afterCrash(t, dir, "index.db")
		wantPrivateRead(t, "without the index", restarted, team, first)
		wantPrivateRead(t, "without the index", restarted, nginx, time.Time{})

		time.Sleep(6 * time.Minute)
		last := readTogether()
		wantPrivateRead(t, "after a later read", afterCrash(t, dir, "index.db"), team, last)
	})
}

func TestAPrivateReadSurvivesAFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, full := t.TempDir(), &fault{err: syscall.ENOSPC, ops: "create", only: "private-reads"}
		s := openFaulty(t, full, func(c *blobstore.Config) { c.Dir = dir })
		if err := s.AddPrivateRead(team); err != nil {
			t.Errorf("AddPrivateRead = %v; want nil", err)
		}
		read := time.Now()
		wantPrivateRead(t, "in memory", s, team, read)
		wantPrivateRead(t, "after a crash", afterCrash(t, dir), team, read)

		stop := running(t, s)
		full.off.Store(true)
		time.Sleep(time.Minute)
		stop()
		wantPrivateRead(t, "after the disk has space again", afterCrash(t, dir, "index.db"), team, read)
	})
}

func TestADamagedFileKeepsItsRepositoryPrivate(t *testing.T) {
	dir := t.TempDir()
	if err := openDir(t, dir, nil).AddPrivateRead(team); err != nil {
		t.Fatal(err)
	}
	files, _ := filepath.Glob(filepath.Join(dir, "private-reads", "*"))
	if len(files) != 1 {
		t.Fatalf("files = %v; want one", files)
	}
	replaceFile(t, files[0], nil)
	if afterCrash(t, dir).LastPrivateRead(team).IsZero() {
		t.Error("LastPrivateRead is zero; want a time")
	}
}

// P10. Each request of a client with a login is a private read.
func TestPrivateReadsOnAFullDiskSyncTheIndexOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, full := t.TempDir(), &fault{err: syscall.ENOSPC, ops: "create", only: "private-reads"}
		s := openFaulty(t, full, func(c *blobstore.Config) { c.Dir = dir })
		writes := 0
		for range 50 {
			before := readFile(t, filepath.Join(dir, "index.db"))
			_ = s.AddPrivateRead(team)
			if !bytes.Equal(before, readFile(t, filepath.Join(dir, "index.db"))) {
				writes++
			}
		}
		if writes != 1 {
			t.Errorf("50 private reads in one repository synced the index %d times; want 1", writes)
		}
	})
}

// P6. A member causes private reads in many other repositories while the disk takes no new files.
func TestPrivateReadsOnAFullDiskEvictNoOtherOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxRecords = 20
		dir, full := t.TempDir(), &fault{err: syscall.ENOSPC, ops: "create", only: "private-reads"}
		s := openFaulty(t, full, func(c *blobstore.Config) { c.Dir, c.MaxRecords = dir, maxRecords })
		_ = s.AddPrivateRead(team)
		for i := range maxRecords {
			time.Sleep(time.Second)
			_ = s.AddPrivateRead(oci.Repository{Upstream: team.Upstream, Path: fmt.Sprint("mallory/", i)})
		}
		if afterCrash(t, dir).LastPrivateRead(team).IsZero() {
			t.Error("LastPrivateRead after a restart is zero; want a time")
		}
	})
}

// A later time voids the answers that have opened public parts of the repository since. Only the upstream can renew them.
func TestAnUpgradeMovesAPrivateReadToAFileAndKeepsItsTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, read := t.TempDir(), time.Now()
		s := openDir(t, dir, nil)
		record := fmt.Appendf(nil, `{"at":%q}`, read.Format(time.RFC3339Nano))
		if err := errors.Join(s.PutRecord("private-read", team.String(), record, time.Time{}), s.Close()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(24 * time.Hour)
		wantPrivateRead(t, "after the upgrade", openDir(t, dir, nil), team, read)
		wantPrivateRead(t, "without the index", afterCrash(t, dir, "index.db"), team, read)
	})
}
