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

// mustRestore calls Restore and fails the test if it returns an error.
func (f *fakeNode) mustRestore(o RestoreOptions) Restored {
	f.net.t.Helper()
	restored, err := f.catalog.Restore(context.Background(), o)
	if err != nil {
		f.net.t.Fatalf("Restore() on %s = %v; want nil", f.id, err)
	}
	return restored
}

// mustPush pushes a manifest derived from text as r:t, and fails the test on error.
func (f *fakeNode) mustPush(text string) {
	f.net.t.Helper()
	if err := f.push("r", "t", text); err != nil {
		f.net.t.Fatalf("push(%s) on %s = %v; want nil", text, f.id, err)
	}
}

// After two of three servers are lost, a single restore recovers the data and allows pushes again (P5).
func TestRestoreAfterQuorumLoss(t *testing.T) {
	withSeeds(t, 6, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		agent := n.addAgent("agent")
		agent.start()

		survivor := all[n.intn(3)]
		lost := slices.DeleteFunc(slices.Clone(all), func(f *fakeNode) bool { return f == survivor })
		lost[0].mustPush("x")
		time.Sleep(20 * time.Millisecond) // the survivor has the entry, but may not know that it is committed
		lost[0].crash()
		lost[1].crash()
		time.Sleep(time.Duration(n.intn(3)) * 10 * time.Second)

		survivor.mustRestore(RestoreOptions{})
		if tag, _, err := survivor.catalog.Tag(t.Context(), "r", "t", false); tag.Digest != digestOf("x") {
			t.Errorf("Tag() after the restore = %v, %v; want the digest of x", tag, err)
		}
		if got := survivor.catalog.Servers(); !slices.Equal(got, []string{survivor.id}) {
			t.Errorf("Servers() = %v; want only %s", got, survivor.id)
		}

		survivor.mustPush("y")
		n.waitForVoters(10*time.Second, 1)
		n.checkTag("r", "t", "y")

		// The two lost servers must join the new catalog, even though they form a quorum of the old catalog.
		lost[0].start()
		lost[1].start()
		n.waitFor(20*time.Second, "all servers to join the new catalog", func() bool {
			return len(survivor.catalog.Servers()) == 3
		})
		n.waitForVoters(20*time.Second, 3)
		n.checkTag("r", "t", "y")
	})
}

func TestRestoreUsesMostUpToDateServer(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(5)
		all[0].mustPush("old")

		behind := all[4]
		behind.crash()
		all[0].mustPush("new")
		time.Sleep(time.Second)

		for _, f := range all[:4] { // simulate a power failure
			f.crash()
		}
		all[1].start()
		behind.start()
		time.Sleep(10 * time.Second)

		behind.mustRestore(RestoreOptions{})
		n.waitForVoters(20*time.Second, 2)
		n.checkTag("r", "t", "new")
	})
}

// Restoring a backup replaces the empty catalog that the new hosts have bootstrapped.
func TestRestoreBackupOnNewHosts(t *testing.T) {
	withSeeds(t, 3, func(t *testing.T, n *fakeNetwork) {
		old := n.startServers(3)
		old[0].mustPush("x")
		oldID := old[0].catalog.ID()
		var backup bytes.Buffer
		if err := old[1].catalog.Backup(t.Context(), &backup); err != nil {
			t.Fatal(err)
		}

		_, err := old[0].catalog.Restore(t.Context(), RestoreOptions{Backup: bytes.NewReader(backup.Bytes())})
		if !errors.Is(err, ErrQuorum) {
			t.Errorf("Restore() on a healthy catalog = %v; want %v", err, ErrQuorum)
		}

		for _, f := range old {
			f.crash()
		}
		fresh := []*fakeNode{n.add("x", ""), n.add("y", ""), n.add("z", "")}
		for _, f := range fresh {
			f.start()
		}
		n.waitReady(fresh...)
		c := fresh[1].catalog

		// The empty catalog must not claim to replace the old one, or the old blobs would be garbage collected.
		if replaces, err := c.Replaces(t.Context(), oldID); replaces || err != nil {
			t.Errorf("before the restore, new catalog replaces the old one = %v (error: %v); want false", replaces, err)
		}
		if _, err := c.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrNothingToRestore) {
			t.Errorf("Restore without a backup = %v; want %v", err, ErrNothingToRestore)
		}

		broken := bytes.Clone(backup.Bytes())
		broken[len(broken)-1] ^= 1
		_, err = c.Restore(t.Context(), RestoreOptions{Backup: bytes.NewReader(broken)})
		if !errors.Is(err, ErrSnapshotInvalid) {
			t.Errorf("Restore of a damaged backup = %v; want %v", err, ErrSnapshotInvalid)
		}

		fresh[1].mustRestore(RestoreOptions{Backup: &backup})
		if replaces, err := c.Replaces(t.Context(), oldID); !replaces || fresh[1].restored != "revoked by b" {
			t.Errorf("new catalog replaces the old one = %v (error: %v), attachment = %q; want true and b's attachment",
				replaces, err, fresh[1].restored)
		}

		old[2].start()
		n.waitFor(20*time.Second, "all servers to join the new catalog", func() bool { return len(c.Servers()) == 4 })
		n.waitForVoters(20*time.Second, 3)
		n.checkTag("r", "t", "x")
	})
}

func TestRestoreRecoversCatalogThatWasSetAside(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		all[0].mustPush("x")

		for _, f := range all {
			f.crash()
		}
		all[2].wipe() // a new host replaces the compromised host
		for _, f := range all {
			if err := errors.Join(SetAside(f.dir()), SetAside(f.dir())); err != nil {
				t.Fatal(err)
			}
			f.start()
		}

		n.waitFor(20*time.Second, "all servers to join an empty catalog", func() bool {
			return len(all[2].catalog.Servers()) == 3
		})
		for _, f := range all {
			if err := f.push("r", "t", "anonymous"); !errors.Is(err, ErrLost) {
				t.Errorf("push on %s before the restore = %v; want %v", f.id, err, ErrLost)
			}
		}

		all[2].mustRestore(RestoreOptions{})
		n.waitForVoters(20*time.Second, 3)
		n.checkTag("r", "t", "x")

		all[0].mustPush("y")
		all[0].mustRestore(RestoreOptions{SetAside: true, Force: true})
		n.waitForVoters(20*time.Second, 3)
		n.checkTag("r", "t", "x")
	})
}

// Restore backs up the catalog that it replaces, because a single-node farm has no other copy.
func TestRestoreBacksUpReplacedCatalog(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		f := n.startServers(1)[0]
		f.mustPush("old")
		id := f.catalog.ID()

		f.mustRestore(RestoreOptions{Force: true})
		f.mustPush("new")

		backup, err := os.ReadFile(filepath.Join(f.dir(), "replaced-"+id+".backup"))
		if err != nil {
			t.Fatal(err)
		}
		f.mustRestore(RestoreOptions{Backup: bytes.NewReader(backup), Force: true})
		n.checkTag("r", "t", "old")
	})
}

// SetAside backs up the catalog before resetting it, and a second call must not overwrite the first backup. Two calls
// occur when a server is started with the wrong farm token and the token is later corrected.
func TestSetAsideDoesNotOverwriteEarlierBackup(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		f := n.startServers(1)[0]
		f.expect = 1

		backups := map[string]string{} // paths by pushed content
		for _, content := range []string{"x", "y"} {
			f.mustPush(content)
			backups[content] = replacedPath(f.dir(), f.catalog.ID())
			f.crash()
			if err := SetAside(f.dir()); err != nil {
				t.Fatal(err)
			}
			f.start()
			f.mustRestore(RestoreOptions{Empty: true})
		}

		if kept, _ := filepath.Glob(replacedPath(f.dir(), "*")); len(kept) != 2 {
			t.Errorf("backup files = %v; want 2, one for each catalog", kept)
		}

		for content, path := range backups {
			raw, err := os.ReadFile(path)
			must(t, err)
			f.mustRestore(RestoreOptions{Backup: bytes.NewReader(raw), Force: true})
			n.checkTag("r", "t", content)
		}
	})
}

func TestJoinSucceedsAfterLocalCatalogIsSetAside(t *testing.T) {
	withSeeds(t, 2, func(t *testing.T, n *fakeNetwork) {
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

		n.waitReady(all...)
		n.checkTag("r", "t", "y")
	})
}
