package farmtest

import (
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

func (s *site) restore(number int) adminapi.Recovery {
	s.t.Helper()
	r, err := s.dir.Restore(s.t.Context(), s.server(), number)
	testfarm.NoError(s.t, err)
	return r
}

// wantPulls checks that every node can pull the tags.
func (s *site) wantPulls(tags ...string) {
	s.t.Helper()
	for _, n := range s.Nodes {
		for _, tag := range tags {
			if err := testfarm.PullImageOnce(s.t.Context(), n, app, tag); err != nil {
				s.t.Errorf("pull of %s on %s = %v; want success", tag, n.Name(), err)
			}
		}
	}
}

// The restore starts right after the servers are lost, and must wait wherever that is needed.
func TestRestoreRecoversAfterLossOfAllServers(t *testing.T) {
	inSite(t, 3, 1, func(t *testing.T, s *site) {
		s.repo().PushImage("1", 1, 2048)
		s.repo().Blob([]byte("an unfinished push, which must not count as lost"))
		s.backUp(s.server())
		s.repo().PushImage("2", 2, 2048)
		s.backUp(s.server())
		time.Sleep(15 * time.Second) // the agent learns that the catalog has user data

		old := s.Servers()
		s.Kill(old...)
		for _, n := range old {
			s.Remove(n)
		}
		for range old {
			s.Add(configure)
		}

		if r := s.restore(1); r.Catalog == nil || r.Images != 1 || len(r.Lost) > 0 {
			t.Fatalf("Restore(1) = %+v; want a restored catalog with 1 image", r)
		}
		for _, n := range s.Servers() {
			if got := testfarm.HostedOf(t, n).Blobs; got != 3 {
				t.Errorf("%s has %d replicas; want 3", n.Name(), got)
			}
		}
		s.wantPulls("1")

		time.Sleep(time.Minute)
		if h := testfarm.HostedOf(t, s.Servers()[0]); h.Lost > 0 || h.Backup.Last.IsZero() {
			t.Errorf("status = %+v, %+v; want no lost blobs, and the time of the backup", h, h.Backup)
		}
	})
}

// Recording a backup is no user's write, so it must not stop a restore.
func TestRestoreReplacesFarmThatWasOnlyBackedUp(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())

		s.Farm = startFarm(t, 1, 0, 2)
		testfarm.NoError(t, s.server().RecordBackup(t.Context()))
		if r := s.restore(1); r.Catalog == nil {
			t.Errorf("Restore() = %+v; want a restored catalog", r)
		}
	})
}

func TestRestoreOnlyRepairsWorkingFarm(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		first := s.repo().PushImage("latest", 1, 2048)
		damaged := s.repo().PushImage("damaged", 2, 2048).Blobs()[0]
		s.backUp(s.server())
		second := s.repo().PushImage("latest", 3, 2048)

		for _, d := range []string{first.Blobs()[0].Digest.String(), damaged.Digest.String()} {
			testfarm.NoError(t, os.Remove(testfarm.BlobFile(s.Nodes[0], oci.MustDigest(d))))
		}
		testfarm.NoError(t, os.WriteFile(s.file(damaged.Digest.String()), make([]byte, damaged.Size), 0o600))
		if problems := s.verify(1); len(problems) != 1 {
			t.Errorf("Verify() = %q; want 1 damaged file", problems)
		}

		r := s.restore(1)
		if r.Catalog != nil || r.Unrelated || len(r.Damaged) != 1 || len(r.Lost) != 1 || r.Lost[0].Tag != "damaged" {
			t.Errorf("Restore() = %+v; want only a repair, with 1 damaged file and its image lost", r)
		}
		s.wantPulls(first.Digest.String())
		if got := s.repo().Resolved("latest"); got != second.Digest.String() {
			t.Errorf("latest = %s; want the newer push %s", got, second.Digest)
		}

		s.Farm = startFarm(t, 1, 0, 2)
		s.repo().PushImage("own", 4, 2048)
		if r := s.restore(1); r.Catalog != nil || !r.Unrelated {
			t.Errorf("Restore() into another farm = %+v; want its unrelated catalog kept", r)
		}
	})
}

func TestRestoreDoesNotResurrectDeletedImages(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		run := func(c imageapi.Command, tag string) {
			testfarm.RunImageCommand(t, s.Farm, c, app+":"+tag, imageapi.Request{})
		}
		s.repo().PushImage("live", 1, 2048)
		deleted := s.repo().PushImage("deleted", 2, 2048).Blobs()[0].Digest.String()
		erased := s.repo().PushImage("erased", 3, 2048).Blobs()[0].Digest.String()
		s.backUp(s.server())
		run(imageapi.Remove, "deleted")
		run(imageapi.Erase, "erased")
		s.backUp(s.server())

		restore := func(number int) {
			t.Helper()
			if r := s.restore(number); r.Images != 1 || len(r.Lost) > 0 {
				t.Errorf("Restore(%d) = %+v; want 1 image, and none lost", number, r)
			}
			s.wantPulls("live")
			s.repo().Want(http.StatusNotFound, http.MethodGet, "/blobs/"+deleted, nil)
			if _, err := os.Stat(testfarm.BlobFile(s.Nodes[0], oci.MustDigest(erased))); err == nil {
				t.Errorf("Restore(%d) stored the erased blob", number)
			}
		}

		restore(1)
		run(imageapi.Restore, "deleted")
		s.wantPulls("deleted")

		s.Farm = startFarm(t, 1, 0, 2)
		restore(2)
		time.Sleep(time.Minute)
		if lost := testfarm.HostedOf(t, s.Nodes[0]).Lost; lost > 0 {
			t.Errorf("status reports %d lost blobs; want 0", lost)
		}
	})
}

// A farm without a quorum is not empty, even if nothing has changed since the backup.
func TestRestoreKeepsCatalogWithoutQuorum(t *testing.T) {
	inSite(t, 3, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())
		before := s.Nodes[0].MustStatus().Catalog.ID
		s.Kill(s.Nodes[1:]...)

		_, err := s.dir.Restore(t.Context(), s.server(), 1)
		after := s.Nodes[0].MustStatus().Catalog.ID
		if err == nil || !strings.Contains(err.Error(), "no quorum") || after != before {
			t.Errorf("Restore() = %v, catalog = %s; want no quorum and %s", err, after, before)
		}
	})
}

// After a change of tokens, the farm is empty, but its servers have set aside a catalog that is newer than the backup.
func TestRestoreDoesNotUndoNewerChanges(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())
		s.repo().PushImage("2", 2, 2048)

		s.NewTokens()
		s.Nodes[0].ChangeToken(s.ServerToken)
		if _, err := s.dir.Restore(t.Context(), s.server(), 1); err == nil ||
			!strings.Contains(err.Error(), "would undo changes to: tag "+app+":2") {
			t.Errorf("Restore() = %v; want a rejection that lists the newer tag", err)
		}
	})
}

func TestBackUpAndRestoreRecordOneEventEach(t *testing.T) {
	inSite(t, 1, 0, func(t *testing.T, s *site) {
		want := func(action audit.Action, count int) {
			t.Helper()
			list, err := s.server().Events(t.Context(), adminapi.EventQuery{Limit: 100})
			testfarm.NoError(t, err)
			got := slices.DeleteFunc(list.Events, func(e audit.Event) bool { return e.Action != action })
			if len(got) != count {
				t.Errorf("%s events = %+v; want %d", action, got, count)
			}
		}

		s.repo().PushImage("1", 1, 2048)
		s.backUp(s.server())
		want(audit.Backup, 1)

		s.Farm = startFarm(t, 1, 0, 2)
		s.restore(1) // repeats its request until the server is ready
		want(audit.Restore, 1)
		s.restore(1) // only repairs
		want(audit.Restore, 2)
	})
}
