package catalog

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

const (
	snapshotContent = "snapshots/snapshots/*/state.bin"
	snapshotMeta    = "snapshots/snapshots/*/meta.json"
)

// A fault damages the files in a node's directory that match a glob pattern.
type fault struct {
	pattern string
	change  func(content []byte) []byte // nil deletes the file
}

// inject modifies the files in place, so that the damage is also visible to a running replica.
func (d fault) inject(f *fakeNode) {
	t := f.net.t
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(f.dir(), d.pattern))
	if len(paths) == 0 {
		t.Fatalf("node %s has no files matching %s", f.id, d.pattern)
	}

	for _, path := range paths {
		if d.change == nil {
			must(t, os.RemoveAll(path))
			continue
		}

		old, err := os.ReadFile(path)
		must(t, err)
		content := d.change(bytes.Clone(old))
		if bytes.Equal(content, old) {
			t.Fatalf("fault injection left %s unchanged", path)
		}

		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		must(t, err)
		_, err = file.Write(content)
		must(t, errors.Join(err, file.Truncate(int64(len(content))), file.Close()))
	}
}

func emptied([]byte) []byte { return nil }

// flipped returns a function that flips a bit in the last byte of each occurrence of text.
func flipped(text string) func([]byte) []byte {
	corrupt := []byte(text)
	corrupt[len(corrupt)-1] ^= 1
	return func(content []byte) []byte { return bytes.ReplaceAll(content, []byte(text), corrupt) }
}

// zeroed returns a function that zeroes each page that contains text.
func zeroed(text string) func([]byte) []byte {
	return func(content []byte) []byte {
		for page := range slices.Chunk(content, os.Getpagesize()) {
			if bytes.Contains(page, []byte(text)) {
				clear(page)
			}
		}
		return content
	}
}

// secret is a recognizable setting value. Tests search for it on disk to find the log entry to corrupt.
const secret = "private repository"

// fill writes several pages of log entries, but too few for a snapshot, and waits until all servers have applied them.
func (f *fakeNode) fill() {
	must(f.net.t, f.set("rights", secret))
	for i := range 10 {
		must(f.net.t, f.set(fmt.Sprint("filler", i), strings.Repeat("x", os.Getpagesize()/4)))
	}
	f.mustPush("x")
	time.Sleep(5 * time.Second)
}

// checkFilled checks that each server's replica contains the data written by fill.
func (n *fakeNetwork) checkFilled(servers ...*fakeNode) {
	n.t.Helper()
	n.checkTag("r", "t", "x")
	for _, f := range servers {
		if view, ok := f.view(); !ok || string(view.Setting("rights")) != secret {
			n.t.Errorf("replica on %s is missing the setting with value %q\n%s", f.id, secret, n.dump())
		}
	}
}

func (f *fakeNode) replicaName() string { return f.catalog.local.identity().Raft }

func (f *fakeNode) quarantinedFiles() []string {
	paths, _ := filepath.Glob(filepath.Join(f.dir(), "damaged-*", "*"))
	return paths
}

// checkProblem checks that the node's Status().Problem contains each of the given strings.
func (f *fakeNode) checkProblem(texts ...string) {
	f.net.t.Helper()
	for _, want := range texts {
		if got := f.catalog.Status().Problem; !strings.Contains(got, want) {
			f.net.t.Errorf("Status().Problem on %s = %q; want it to contain %q", f.id, got, want)
		}
	}
}

func eachFault(t *testing.T, faults map[string]fault, test func(*testing.T, *fakeNetwork, fault)) {
	for name, d := range faults {
		t.Run(name, func(t *testing.T) { withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) { test(t, n, d) }) })
	}
}

// If the server that bootstrapped the catalog has damaged files when all servers restart, it quarantines the files and
// rejoins the same catalog with a new replica (P18).
func TestHealReplacesDamagedReplicaAfterFarmRestart(t *testing.T) {
	eachFault(t, map[string]fault{
		"missing log":              {logFile, nil},
		"empty log":                {logFile, emptied},
		"truncated log":            {logFile, func(b []byte) []byte { return b[:3*os.Getpagesize()] }},
		"zeroed log page":          {logFile, zeroed(secret)},
		"zeroed meta page":         {logFile, func(b []byte) []byte { clear(b[:512]); return b }},
		"corrupt log entry":        {logFile, flipped(secret)},
		"corrupt bucket name":      {logFile, flipped("log.2")},
		"corrupt term key":         {logFile, flipped("CurrentTerm")},
		"missing snapshot":         {snapshotDir, nil},
		"corrupt snapshot version": {snapshotContent, flipped("p2pcatl\x01")},
		"empty snapshot metadata":  {snapshotMeta, emptied},
		"corrupt voter list":       {snapshotMeta, flipped(`"Suffrage":0`)},
		"corrupt snapshot term":    {snapshotMeta, flipped(`"Term":1`)},
		"missing identity file":    {identityFile, nil},
		"corrupt catalog ID":       {identityFile, flipped(`"catalog": "3`)},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		damaged := all[0]
		damaged.fill()
		name := damaged.replicaName()
		catalog := damaged.catalog.ID()

		for _, f := range all {
			f.crash()
		}
		d.inject(damaged)

		damaged.start()
		time.Sleep(10 * time.Second)
		if _, _, err := damaged.catalog.Tag(t.Context(), "r", "t", true); !errors.Is(err, ErrNoQuorum) {
			t.Errorf("Tag() with only the damaged server running = %v; want ErrNoQuorum", err)
		}

		all[1].start()
		all[2].start()
		n.waitForVoters(time.Minute, 3)
		n.checkFilled(all...)
		if damaged.replicaName() == name || damaged.catalog.ID() != catalog || len(damaged.quarantinedFiles()) == 0 {
			t.Errorf("identity = %+v, quarantined = %v; want a new replica in catalog %s and quarantined files",
				damaged.catalog.local.identity(), damaged.quarantinedFiles(), catalog)
		}
	})
}

// A server keeps its damaged replica until a quorum of healthy voters has the entire log (P18). In this test, only the
// damaged server and a stopped server have the latest write.
func TestHealWaitsForUpToDateQuorum(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		a := all[0]
		b := all[1]
		c := all[2]

		c.crash()
		a.fill()
		name := b.replicaName()

		a.crash()
		b.crash()
		fault{logFile, flipped(secret)}.inject(b)

		b.start()
		c.start()
		time.Sleep(time.Minute)
		b.checkProblem("server b", "raft.db is damaged", "Start any missing servers", "catalog restore")
		if b.replicaName() != name || len(b.quarantinedFiles()) > 0 || b.catalog.Ready() == nil {
			t.Errorf("server b discarded its damaged replica or became ready; want it to wait for a quorum\n%s",
				n.dump())
		}

		a.start()
		n.waitForVoters(time.Minute, 3)
		n.checkFilled(all...)
	})
}

// A server whose log file is locked forwards reads to the other servers. It keeps its replica, and uses it again when
// the lock is released (P18).
func TestHealKeepsReplicaWhileLogFileIsLocked(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		b := all[1]
		name := b.replicaName()

		b.stop()
		lock, err := bolt.Open(filepath.Join(b.dir(), logFile), 0, nil)
		must(t, err)

		b.start()
		all[0].fill()
		time.Sleep(time.Minute)
		n.checkTag("r", "t", "x")
		b.checkProblem("raft.db", "Fix this error")

		must(t, lock.Close())
		n.waitForVoters(2*time.Minute, 3)
		time.Sleep(30 * time.Second) // wait for raft's replication backoff to expire
		n.checkFilled(all...)
		if b.replicaName() != name || len(b.quarantinedFiles()) > 0 {
			t.Error("server b discarded its replica after the log was locked; want the replica kept")
		}
	})
}

// A leader whose log or snapshot files are damaged sends a fresh snapshot to a new server, and keeps its replica (P18).
func TestHealDamagedLeaderSendsFreshSnapshot(t *testing.T) {
	eachFault(t, map[string]fault{
		"corrupt log entry":       {logFile, flipped(secret)},
		"zeroed log page":         {logFile, zeroed(secret)},
		"missing snapshot":        {snapshotDir, nil},
		"empty snapshot":          {snapshotContent, emptied},
		"empty snapshot metadata": {snapshotMeta, emptied},
		"corrupt voter list":      {snapshotMeta, flipped(`"Suffrage":0`)},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		leader := all[0]
		leader.fill()
		name := leader.replicaName()

		all[2].crash()
		d.inject(leader)

		all[2] = n.add("new", "")
		all[2].start()
		n.waitForVoters(time.Minute, 3)
		n.checkFilled(all...)
		if leader.replicaName() != name {
			t.Error("the leader discarded its replica; want the replica kept")
		}
	})
}

// A follower must replace its replica instead of crashing if an uncommitted log entry is corrupted on disk (P18). The
// Raft library reads the entry back when it is committed, and panics if that read fails.
func TestHealReplacesReplicaWithCorruptUncommittedEntry(t *testing.T) {
	eachFault(t, map[string]fault{
		"corrupt log entry": {logFile, flipped("the last value")},
		"zeroed log page":   {logFile, zeroed("the last value")},
		"empty log":         {logFile, emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		all[0].fill()
		name := all[1].replicaName()

		must(t, all[0].set("last", "the last value"))
		time.Sleep(20 * time.Millisecond)
		d.inject(all[1])

		n.waitFor(time.Minute, "the follower to replace its replica", func() bool {
			return all[1].replicaName() != name
		})
		n.waitForVoters(time.Minute, 3)
		if view, ok := all[1].view(); !ok || string(view.Setting("last")) != "the last value" {
			t.Error("the follower's new replica is missing the latest write")
		}
	})
}

// A single server starts normally if the damaged data is also available from another snapshot or from the log.
func TestHealSingleServerFromRedundantFiles(t *testing.T) {
	eachFault(t, map[string]fault{
		"corrupt log entry":    {logFile, flipped(secret)},
		"zeroed log page":      {logFile, zeroed(secret)},
		"older snapshot empty": {"snapshots/snapshots/1-1-*/state.bin", emptied},
		"newer snapshot empty": {"snapshots/snapshots/*-1?-*/state.bin", emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		a := n.startServers(1)[0]
		a.fill()
		must(t, a.catalog.local.current().raft.Snapshot().Error())
		must(t, a.push("r", "later", "y"))

		a.crash()
		d.inject(a)

		a.start()
		n.waitForVoters(time.Minute, 1)
		n.checkFilled(a)
		n.checkTag("r", "later", "y")
	})
}

// Restore recovers all of a single server's data as long as its log is intact (P18).
func TestRestoreSingleServerFromIntactLog(t *testing.T) {
	eachFault(t, map[string]fault{
		"missing identity file":  {identityFile, nil},
		"empty identity file":    {identityFile, emptied},
		"empty initial snapshot": {snapshotContent, emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		a := n.startServers(1)[0]
		a.expect = 1
		a.fill()
		old := a.catalog.ID()

		a.crash()
		d.inject(a)
		for range 2 {
			a.stop()
			a.start()
			time.Sleep(time.Minute)
		}
		a.checkProblem("is damaged", "catalog restore")

		a.mustRestore(RestoreOptions{})
		n.checkFilled(a)
		if replaces, err := a.catalog.Replaces(t.Context(), old); !replaces || len(a.quarantinedFiles()) != 2 {
			t.Errorf("restored catalog replaces the old one = %v (error: %v), quarantined = %v; want true and 2 files",
				replaces, err, a.quarantinedFiles())
		}
	})
}

func TestRestorePrefersIntactReplica(t *testing.T) {
	withNetwork(t, 1, func(_ *testing.T, n *fakeNetwork) {
		all := n.startServers(2)
		all[0].fill()

		all[0].crash()
		fault{logFile, flipped(secret)}.inject(all[0])
		all[0].start()
		time.Sleep(10 * time.Second)

		all[0].mustRestore(RestoreOptions{})
		time.Sleep(10 * time.Second)
		n.waitForVoters(time.Minute, 2)
		n.checkFilled(all...)
	})
}

func TestRestoreFailsIfSingleServerLosesLog(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()

		a.crash()
		fault{logFile, nil}.inject(a)
		a.start()
		time.Sleep(time.Second)

		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrNothingToRestore) {
			t.Errorf("Restore = %v; want ErrNothingToRestore", err)
		}
	})
}

// An agent starts and serves reads even if its identity file is empty (P18).
func TestHealAgentWithEmptyIdentityFile(t *testing.T) {
	withNetwork(t, 1, func(_ *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		agent := n.addAgent("agent")
		agent.start()
		a.fill()

		agent.crash()
		fault{identityFile, emptied}.inject(agent)

		agent.start()
		n.waitForVoters(time.Minute, 1)
		n.checkTag("r", "t", "x")
	})
}

// If a write fails just after a follower has truncated its log, the follower restarts its replica and catches up.
func TestHealRecoversFromFailedWriteAfterLogTruncation(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		a := all[0]
		name := a.replicaName()

		n.split([]string{"a"}, []string{"b", "c"})
		_ = a.set("never", "committed")
		n.waitFor(time.Minute, "the new leader to accept a write", func() bool { return all[1].set("k", "v") == nil })

		old := a.catalog.local.current()
		a.readOnly.Store(true)
		n.heal()
		time.Sleep(30 * time.Second)
		a.readOnly.Store(false)

		all[1].fill()
		time.Sleep(30 * time.Second) // wait for raft's replication backoff to expire
		n.checkFilled(all...)
		if a.catalog.local.current() == old {
			t.Error("the original replica is still running after the failed write; want a restart")
		}
		if got, err := a.catalog.Setting(t.Context(), "never", true); err != nil || len(got) != 0 {
			t.Errorf("stale Setting() for the truncated write = %q, %v; want no value", got, err)
		}
		if s := a.catalog.Status(); a.replicaName() != name || s.FailureTolerance != 1 {
			t.Errorf("Status() = %+v; want failure tolerance 1 and an unchanged replica name", s)
		}
	})
}
