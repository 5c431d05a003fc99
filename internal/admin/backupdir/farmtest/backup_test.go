package farmtest

import (
	"context"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/backupdir"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	app   = "farm.internal/team/app"
	grace = 20 * time.Second
	keep  = 2
)

// A site is a farm with a backup directory.
type site struct {
	*testfarm.Farm
	t    *testing.T
	path string
	dir  *backupdir.Dir
}

func configure(c *node.Config) {
	c.Hosted.Grace = grace
	c.BackupMaxAge = 5 * time.Minute
}

func startFarm(t *testing.T, servers, agents int, seed uint64) *testfarm.Farm {
	t.Helper()
	change := func(_ int, c *node.Config) { configure(c) }
	return testfarm.Start(t, testfarm.Options{Servers: servers, Agents: agents, Seed: seed, Change: change})
}

func inSite(t *testing.T, servers, agents int, test func(t *testing.T, s *site)) {
	testfarm.TestFor(t, time.Hour, func(t *testing.T) {
		s := &site{Farm: startFarm(t, servers, agents, 1), t: t, path: t.TempDir()}
		testfarm.NoError(t, os.Chmod(s.path, 0o755))

		var err error
		s.dir, err = backupdir.Create(t.Context(), s.path, func(reason string) { t.Log("waiting:", reason) })
		testfarm.NoError(t, err)
		defer func() { _ = s.dir.Close() }()
		test(t, s)
	})
}

func (s *site) server() *adminclient.Client { return s.Servers()[0].Admin() }

func (s *site) repo() testfarm.HostedRepository {
	return testfarm.HostedAt(s.t, s.Servers()[0], "team/app")
}

// backUp makes a backup, and checks that all backups are intact.
func (s *site) backUp(from backupdir.Source) backupdir.Saved {
	s.t.Helper()
	saved, err := s.dir.BackUp(s.t.Context(), from, keep)
	testfarm.NoError(s.t, err)
	s.wantIntact()
	return saved
}

func (s *site) wantIntact() {
	s.t.Helper()
	numbers, err := s.dir.Numbers()
	testfarm.NoError(s.t, err)
	for _, n := range numbers {
		if problems := s.verify(n); len(problems) > 0 {
			s.t.Errorf("Verify(%d) = %q; want no problems", n, problems)
		}
	}
}

func (s *site) verify(number int) []string {
	s.t.Helper()
	record, err := s.dir.Record(number)
	testfarm.NoError(s.t, err)
	problems, err := s.dir.Verify(s.t.Context(), number, record)
	testfarm.NoError(s.t, err)
	return problems
}

func (s *site) file(digest string) string {
	return filepath.Join(s.path, oci.LayoutPath(oci.MustDigest(digest)))
}

func (s *site) has(digest string) bool {
	_, err := os.Stat(s.file(digest))
	return err == nil
}

func (s *site) prune() {
	for range 2 {
		time.Sleep(2 * grace)
		_, err := s.server().CollectGarbage(s.t.Context(), false)
		testfarm.NoError(s.t, err)
	}
}

// A hookedSource calls hook once it has received the given number of bytes.
type hookedSource struct {
	*adminclient.Client
	after int64
	hook  func() error
}

func (h hookedSource) BackUp(ctx context.Context, q imageapi.BackupRequest, read func(io.Reader) error) error {
	return h.Client.BackUp(ctx, q, func(r io.Reader) error { return read(testfarm.ReadWithHook(r, h.after, h.hook)) })
}

func TestBackUpCopiesOnlyNewBlobsAndRotates(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		old := s.repo().PushImage("old", 1, 2048).Digest.String()
		s.backUp(s.server())

		s.repo().PushImage("new", 2, 2048)
		s.repo().Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+old, nil)
		if saved := s.backUp(s.server()); saved.CopiedBlobs != 3 || saved.Images != 1 || !s.has(old) {
			t.Errorf("second backup = %+v, old image kept: %t; want 3 new blobs, 1 image and true", saved, s.has(old))
		}

		saved := s.backUp(s.server())
		if numbers, _ := s.dir.Numbers(); saved.CopiedBlobs != 0 || !slices.Equal(numbers, []int{2, 3}) || s.has(old) {
			t.Errorf("third backup = %+v, backups = %v, old image kept: %t; want no new blobs, [2 3] and false",
				saved, numbers, s.has(old))
		}

		testfarm.NoError(t, filepath.Walk(s.path, func(path string, info fs.FileInfo, err error) error {
			if err == nil && info.Mode().Perm()&0o077 != 0 {
				t.Errorf("%s has mode %v; want access only for its owner", path, info.Mode())
			}
			return err
		}))
	})
}

// A damaged record must not make a backup delete blobs, and a truncated blob is copied again.
func TestBackUpToleratesDamagedDirectory(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		old := s.repo().PushImage("old", 1, 2048).Digest.String()
		kept := s.repo().PushImage("kept", 2, 2048).Digest.String()
		s.backUp(s.server())
		s.repo().Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+old, nil)
		testfarm.NoError(t, os.Truncate(filepath.Join(s.path, "pullonce-backups/1/backup.json"), 10))
		testfarm.NoError(t, os.Truncate(s.file(kept), 10))

		saved, err := s.dir.BackUp(t.Context(), s.server(), keep)
		if err != nil || saved.CopiedBlobs != 1 || !s.has(old) || len(s.verify(2)) > 0 {
			t.Errorf("BackUp() = %+v, %v, old image kept: %t; want an intact backup, 1 copied blob and true",
				saved, err, s.has(old))
		}
	})
}

func TestBackUpFailureKeepsEarlierBackup(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("old", 1, 2048)
		s.backUp(s.server())
		added := s.repo().PushImage("new", 2, 1<<20).Digest.String()

		// The manifest arrives before the error. It is kept for the next run, unless the disk is full.
		for _, c := range []struct {
			err    error
			isKept bool
		}{{io.ErrUnexpectedEOF, true}, {syscall.ENOSPC, false}} {
			_, err := s.dir.BackUp(t.Context(), hookedSource{s.server(), 500 << 10, func() error { return c.err }}, 1)
			numbers, _ := s.dir.Numbers()
			if err == nil || !slices.Equal(numbers, []int{1}) || s.has(added) != c.isKept {
				t.Errorf("BackUp() with %q = %v, backups = %v, new blob kept: %t; want an error, [1] and %t",
					c.err, err, numbers, s.has(added), c.isKept)
			}
			s.wantIntact()
		}
	})
}

func TestBackUpSurvivesConcurrentChanges(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("large", 1, 8<<20) // exceeds the buffers, so that the server waits for the client
		doomed := s.repo().PushImage("doomed", 2, 2048).Digest.String()

		saved := s.backUp(hookedSource{s.server(), 1000, func() error {
			s.repo().Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+doomed, nil)
			s.repo().PushImage("new", 3, 2048)
			s.prune()
			return nil
		}})
		if saved.Images != 2 || len(saved.Missing) > 0 || s.has(doomed) {
			t.Errorf("BackUp() = %+v, deleted image saved: %t; want 2 images, none missing and false",
				saved, s.has(doomed))
		}

		s.Farm = startFarm(t, 1, 0, 2)
		s.restore(saved.Number)
		s.wantPulls("large", "new")
	})
}

func TestBackUpSkipsBlockedAndReportsLostImages(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		blocked := s.repo().PushImage("blocked", 1, 2048).Digest.String()
		s.repo().PushImage("good", 2, 2048)
		testfarm.BlockImage(t, s.Farm, app+"@"+blocked)

		saved := s.backUp(s.server())
		last := testfarm.HostedOf(t, s.Nodes[0]).Backup.Last
		if saved.Images != 1 || len(saved.Blocked) != 1 || len(saved.Missing) > 0 || s.has(blocked) || last.IsZero() {
			t.Errorf("BackUp() = %+v, recorded at %v; want a success with 1 image and 1 blocked image", saved, last)
		}

		lost := s.repo().PushImage("lost", 3, 2048).Blobs()[0].Digest.String()
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(s.Nodes[0], oci.MustDigest(lost))))
		s.repo().PushImage("later", 4, 2048)
		saved = s.backUp(s.server())
		if saved.Images != 2 || len(saved.Missing) != 1 || saved.Missing[0].Name.Tag != "lost" {
			t.Errorf("BackUp() = %+v; want 2 images, and the tag lost as missing", saved)
		}
		if now := testfarm.HostedOf(t, s.Nodes[0]).Backup.Last; !now.Equal(last) {
			t.Errorf("last success after an incomplete backup = %v; want %v", now, last)
		}

		s.Farm = startFarm(t, 1, 0, 2)
		if r := s.restore(2); len(r.Blocked) != 1 || len(r.Lost) != 1 || r.Lost[0].Tag != "lost" {
			t.Errorf("Restore() = %+v; want 1 blocked image, and the tag lost as lost", r)
		}
		s.wantPulls("good", "later")
	})
}

func TestIncompleteBackupsKeepLastCompleteOne(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		want := func(want ...int) {
			t.Helper()
			if got, err := s.dir.Numbers(); err != nil || !slices.Equal(got, want) {
				t.Errorf("Numbers() = %v, %v; want %v", got, err, want)
			}
		}

		old := s.repo().PushImage("latest", 1, 2048).Digest.String()
		s.backUp(s.server())
		s.backUp(s.server())

		lost := s.repo().PushImage("latest", 2, 2048)
		s.repo().Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+old, nil)
		testfarm.NoError(t, os.Remove(testfarm.BlobFile(s.Nodes[0], oci.MustDigest(lost.Blobs()[0].Digest.String()))))
		for range keep + 1 {
			s.backUp(s.server())
		}
		want(2, 4, 5)

		s.repo().Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+lost.Digest.String(), nil)
		s.backUp(s.server())
		want(5, 6)
	})
}

// The timer of a reinstalled server must not displace the backups that are needed to recover its farm.
func TestBackUpRejectsUnrelatedFarm(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())

		s.Farm = startFarm(t, 1, 0, 2)
		if _, err := s.dir.BackUp(t.Context(), s.server(), 1); err == nil ||
			!strings.Contains(err.Error(), "another catalog") {
			t.Errorf("BackUp() of an empty farm = %v; want a rejection", err)
		}

		s.restore(1)
		s.backUp(s.server())
	})
}

func TestStatusReportsMissingAndOverdueBackup(t *testing.T) {
	inSite(t, 1, 1, func(t *testing.T, s *site) {
		want := func(text string, isOverdue bool) {
			t.Helper()
			status, err := s.Agents()[0].Admin().Status(t.Context(), 5*time.Second)
			testfarm.NoError(t, err)
			var got adminapi.Warning
			for _, w := range status.Warnings {
				if w.Kind == adminapi.WarnBackup {
					got = w
				}
			}
			if (got.Text == "") != (text == "") || !strings.Contains(got.Text, text) || got.Degrades != isOverdue {
				t.Errorf("warning = %+v; want the text %q and Degrades %t", got, text, isOverdue)
			}
			if metric := s.Nodes[0].Metric("p2pd_backup_overdue"); (metric == 1) != isOverdue {
				t.Errorf("p2pd_backup_overdue = %v; want it set: %t", metric, isOverdue)
			}
		}

		want("", false)
		s.repo().PushImage("1", 1, 2048)
		want("never been backed up", false)

		s.Nodes[0].Config.BackupDir = s.path
		s.Nodes[0].Restart()
		time.Sleep(6 * time.Minute)
		want("no backup has succeeded", true)

		s.backUp(s.server())
		want("", false)
		last := s.Nodes[0].Metric("p2pd_backup_last_success_timestamp_seconds")
		if age := time.Since(time.Unix(int64(last), 0)); age.Abs() > 5*time.Second {
			t.Errorf("the metric reports a backup %v ago; want at most 5s", age)
		}

		time.Sleep(6 * time.Minute)
		want("the last one succeeded at", true)
	})
}

// overwrite damages a file without changing its size, and moves its modification time by the given amount.
func (s *site) overwrite(name string, later time.Duration) {
	s.t.Helper()
	info, err := os.Stat(name)
	testfarm.NoError(s.t, err)
	content, err := os.ReadFile(name)
	testfarm.NoError(s.t, err)
	content[len(content)/2] ^= 1
	testfarm.NoError(s.t, os.WriteFile(name, content, 0o600))
	testfarm.NoError(s.t, os.Chtimes(name, time.Time{}, info.ModTime().Add(later)))
}

func TestBackUpReplacesDamagedBlob(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		blob := s.file(s.repo().PushImage("1", 1, 2048).Blobs()[0].Digest.String())
		s.backUp(s.server())

		s.overwrite(blob, time.Hour)
		if saved := s.backUp(s.server()); saved.CopiedBlobs != 1 {
			t.Fatalf("backup after a write to a blob = %+v; want 1 copied blob", saved)
		}

		s.overwrite(blob, 0) // as a failing disk would
		if problems := s.verify(2); len(problems) != 1 {
			t.Errorf("Verify() = %q; want 1 damaged file", problems)
		}
		if saved := s.backUp(s.server()); saved.CopiedBlobs != 1 {
			t.Errorf("backup after Verify() = %+v; want 1 copied blob", saved)
		}
	})
}

func TestVerifyChecksIndex(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		index := filepath.Join(s.path, oci.LayoutIndexFile)
		s.backUp(s.server())
		previous, err := os.ReadFile(index)
		testfarm.NoError(t, err)
		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())

		s.overwrite(index, 0)
		if problems := s.verify(2); !slices.Equal(problems, []string{index + " is damaged"}) {
			t.Errorf("Verify() = %q; want a damaged index.json", problems)
		}

		testfarm.NoError(t, os.WriteFile(index, previous, 0o600)) // as after a run that was killed at its end
		s.wantIntact()
	})
}
