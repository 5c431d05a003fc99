package catalog

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

// restore fails the test unless Restore succeeds.
func (f *fakeNode) restore(o RestoreOptions) Restored {
	f.net.t.Helper()
	restored, err := f.catalog.Restore(context.Background(), o)
	if err != nil {
		f.net.t.Fatalf("Restore on %s = %v", f.id, err)
	}
	return restored
}

// mustPush pushes the tag r:t.
func (f *fakeNode) mustPush(text string) {
	f.net.t.Helper()
	if err := f.push("r", "t", text); err != nil {
		f.net.t.Fatalf("push of %s through %s = %v", text, f.id, err)
	}
}

// P5.
func TestOneRestoreMakesPushesWorkAfterTwoOfThreeServersAreLost(t *testing.T) {
	seeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		agent := n.addAgent("agent")
		agent.start()
		left := all[n.intn(3)]
		lost := slices.DeleteFunc(slices.Clone(all), func(f *fakeNode) bool { return f == left })
		lost[0].mustPush("x")
		time.Sleep(20 * time.Millisecond) // the last server has the entry, but may not know that it is committed
		lost[0].crash()
		lost[1].crash()
		time.Sleep(time.Duration(n.intn(3)) * 10 * time.Second)

		left.restore(RestoreOptions{})
		if tag, _, err := left.catalog.Tag(t.Context(), "r", "t", false); tag.Digest != digestOf("x") {
			t.Errorf("Tag after the restore = %v, %v; want x", tag, err)
		}
		if got := left.catalog.Servers(); !slices.Equal(got, []string{left.id}) {
			t.Errorf("Servers() = %v; want only %s", got, left.id)
		}
		left.mustPush("y")
		n.votersAre(10*time.Second, 1)
		n.reads("r", "t", "y")

		// The two that return are a quorum of the old catalog.
		lost[0].start()
		lost[1].start()
		n.until(20*time.Second, "all in the new catalog", func() bool { return len(left.catalog.Servers()) == 3 })
		n.votersAre(20*time.Second, 3)
		n.reads("r", "t", "y")
	})
}

func TestARestoreGoesOnFromTheServerThatKnowsMost(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(5)
		all[0].mustPush("old")
		behind := all[4]
		behind.crash()
		all[0].mustPush("new")
		time.Sleep(time.Second)
		for _, f := range all[:4] { // a power cut
			f.crash()
		}
		all[1].start()
		behind.start()
		time.Sleep(10 * time.Second)
		behind.restore(RestoreOptions{})
		n.votersAre(20*time.Second, 2)
		n.reads("r", "t", "new")
	})
}

func TestABackupReplacesTheCatalogThatNewHostsHaveFounded(t *testing.T) {
	seeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		old := n.startServers(3)
		old[0].mustPush("x")
		oldID := old[0].catalog.ID()
		var backup bytes.Buffer
		if err := old[1].catalog.Backup(t.Context(), &backup); err != nil {
			t.Fatal(err)
		}
		if _, err := old[0].catalog.Restore(t.Context(),
			RestoreOptions{Backup: bytes.NewReader(backup.Bytes())}); !errors.Is(err, ErrQuorum) {
			t.Errorf("Restore over a catalog that works = %v; want %v", err, ErrQuorum)
		}
		for _, f := range old {
			f.crash()
		}
		fresh := []*fakeNode{n.add("x", ""), n.add("y", ""), n.add("z", "")}
		for _, f := range fresh {
			f.start()
		}
		n.ready(fresh...)
		c := fresh[1].catalog
		if covers, err := c.Replaces(t.Context(), oldID); covers || err != nil {
			t.Errorf("Covers before the restore = %v, %v; want false, or old blobs would be garbage", covers, err)
		}
		if _, err := c.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrNothingToRestore) {
			t.Errorf("Restore without a backup = %v; want %v", err, ErrNothingToRestore)
		}
		broken := bytes.Clone(backup.Bytes())
		broken[len(broken)-1] ^= 1
		if _, err := c.Restore(t.Context(), RestoreOptions{Backup: bytes.NewReader(broken)}); !errors.Is(err,
			ErrSnapshotInvalid) {
			t.Errorf("Restore of a damaged backup = %v; want %v", err, ErrSnapshotInvalid)
		}

		fresh[1].restore(RestoreOptions{Backup: &backup})
		if covers, err := c.Replaces(t.Context(), oldID); !covers || fresh[1].restored != "revoked by b" {
			t.Errorf("Covers = %v, %v, and the attachment is %q; want true, and that of the backup",
				covers, err, fresh[1].restored)
		}
		old[2].start()
		n.until(20*time.Second, "all in the new catalog", func() bool { return len(c.Servers()) == 4 })
		n.votersAre(20*time.Second, 3)
		n.reads("r", "t", "x")
	})
}

func TestARestoreBringsBackTheCatalogThatWasSetAside(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		all[0].mustPush("x")
		for _, f := range all {
			f.crash()
		}
		all[2].wipe() // a new host in the place of the stolen one
		for _, f := range all {
			if err := errors.Join(SetAside(f.dir()), SetAside(f.dir())); err != nil {
				t.Fatal(err)
			}
			f.start()
		}
		n.until(20*time.Second, "an empty catalog", func() bool { return len(all[2].catalog.Servers()) == 3 })
		for _, f := range all {
			if err := f.push("r", "t", "anonymous"); !errors.Is(err, ErrLost) {
				t.Errorf("push through %s before the restore = %v; want %v", f.id, err, ErrLost)
			}
		}
		all[2].restore(RestoreOptions{})
		n.votersAre(20*time.Second, 3)
		n.reads("r", "t", "x")

		all[0].mustPush("y")
		all[0].restore(RestoreOptions{SetAside: true, Force: true})
		n.votersAre(20*time.Second, 3)
		n.reads("r", "t", "x")
	})
}

// In a farm of one, the replica is the catalog's only copy.
func TestAReplacedCatalogIsKeptInABackup(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		f := n.startServers(1)[0]
		f.mustPush("old")
		id := f.catalog.ID()
		f.restore(RestoreOptions{Force: true})
		f.mustPush("new")
		backup, err := os.ReadFile(filepath.Join(f.dir(), "replaced-"+id+".backup"))
		if err != nil {
			t.Fatal(err)
		}
		f.restore(RestoreOptions{Backup: bytes.NewReader(backup), Force: true})
		n.reads("r", "t", "old")
	})
}

// The servers get a wrong token, the operator starts empty, somebody pushes, and they get the right token again.
func TestASecondSetAsideKeepsTheFirstCatalog(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		f := n.startServers(1)[0]
		f.expect = 1
		for _, content := range []string{"x", "y"} {
			f.mustPush(content)
			f.crash()
			if err := SetAside(f.dir()); err != nil {
				t.Fatal(err)
			}
			f.start()
			f.restore(RestoreOptions{Empty: true})
		}
		if kept, _ := filepath.Glob(replacedPath(f.dir(), "*")); len(kept) != 2 {
			t.Errorf("backups = %v; want one of each catalog", kept)
		}
	})
}

func TestAServerThatHasSetACatalogAsideJoinsAFarmThatIsInUse(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		all[0].mustPush("x")
		all[2].crash()
		if err := SetAside(all[2].dir()); err != nil {
			t.Fatal(err)
		}
		all[2].start()
		for range 100 {
			all[0].mustPush("y")
			time.Sleep(100 * time.Millisecond)
		}
		n.ready(all...)
		n.reads("r", "t", "y")
	})
}
