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

// A fault damages the files that match a pattern below a node's directory.
type fault struct {
	pattern string
	change  func(content []byte) []byte // nil deletes the file
}

// strike changes the files in place, so that a running replica sees it.
func (d fault) strike(f *fakeNode) {
	t := f.net.t
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(f.dir(), d.pattern))
	if len(paths) == 0 {
		t.Fatalf("%s has no file %s", f.id, d.pattern)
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
			t.Fatalf("the fault does not change %s", path)
		}
		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		must(t, err)
		_, err = file.Write(content)
		must(t, errors.Join(err, file.Truncate(int64(len(content))), file.Close()))
	}
}

func emptied([]byte) []byte { return nil }

// flipped flips a bit in the last byte of each occurrence of text.
func flipped(text string) func([]byte) []byte {
	wrong := []byte(text)
	wrong[len(wrong)-1] ^= 1
	return func(content []byte) []byte { return bytes.ReplaceAll(content, []byte(text), wrong) }
}

// zeroed zeroes each page that contains text.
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

// secret is the value of the first setting that fill writes.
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

// isFilled fails the test unless the replica of each server has what fill has written.
func (n *fakeNetwork) isFilled(servers ...*fakeNode) {
	n.t.Helper()
	n.reads("r", "t", "x")
	for _, f := range servers {
		if view, ok := f.view(); !ok || string(view.Setting("rights")) != secret {
			n.t.Errorf("the replica of %s lacks the setting %q\n%s", f.id, secret, n.dump())
		}
	}
}

func (f *fakeNode) replicaName() string { return f.catalog.local.identity().Raft }

func (f *fakeNode) movedAside() []string {
	paths, _ := filepath.Glob(filepath.Join(f.dir(), "damaged-*", "*"))
	return paths
}

// reports fails the test unless the node's trouble contains all texts.
func (f *fakeNode) reports(texts ...string) {
	f.net.t.Helper()
	for _, want := range texts {
		if got := f.catalog.Status().Problem; !strings.Contains(got, want) {
			f.net.t.Errorf("trouble of %s = %q; want %q in it", f.id, got, want)
		}
	}
}

func eachFault(t *testing.T, faults map[string]fault, test func(*testing.T, *fakeNetwork, fault)) {
	for name, d := range faults {
		t.Run(name, func(t *testing.T) { bubble(t, 1, func(t *testing.T, n *fakeNetwork) { test(t, n, d) }) })
	}
}

// P18.
func TestADamagedFounderGetsANewReplicaAfterAllServersRestart(t *testing.T) {
	eachFault(t, map[string]fault{
		"no log":            {logFile, nil},
		"empty log":         {logFile, emptied},
		"short log":         {logFile, func(b []byte) []byte { return b[:3*os.Getpagesize()] }},
		"zeroed page":       {logFile, zeroed(secret)},
		"zeroed meta page":  {logFile, func(b []byte) []byte { clear(b[:512]); return b }},
		"flipped entry":     {logFile, flipped(secret)},
		"flipped bucket":    {logFile, flipped("log.2")},
		"lost term":         {logFile, flipped("CurrentTerm")},
		"no snapshot":       {snapshotDir, nil},
		"flipped version":   {snapshotContent, flipped("p2pcatl\x01")},
		"empty metadata":    {snapshotMeta, emptied},
		"flipped suffrage":  {snapshotMeta, flipped(`"Suffrage":0`)},
		"flipped term":      {snapshotMeta, flipped(`"Term":1`)},
		"no identity":       {identityFile, nil},
		"flipped catalogID": {identityFile, flipped(`"catalog": "3`)},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		founder := all[0]
		founder.fill()
		name, catalog := founder.replicaName(), founder.catalog.ID()
		for _, f := range all {
			f.crash()
		}
		d.strike(founder)

		founder.start()
		time.Sleep(10 * time.Second)
		if _, _, err := founder.catalog.Tag(t.Context(), "r", "t", true); !errors.Is(err, ErrNoQuorum) {
			t.Errorf("Tag on the founder alone = %v; want ErrNoQuorum", err)
		}
		all[1].start()
		all[2].start()
		n.votersAre(time.Minute, 3)
		n.isFilled(all...)
		if founder.replicaName() == name || founder.catalog.ID() != catalog || len(founder.movedAside()) == 0 {
			t.Errorf("identity %+v, files moved aside %v; want a new name in catalog %s, and the old files",
				founder.catalog.local.identity(), founder.movedAside(), catalog)
		}
	})
}

// P18. Only the damaged server and the stopped one have the last write.
func TestADamagedReplicaIsKeptUntilAQuorumHasEverything(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		a := all[0]
		b := all[1]
		c := all[2]
		c.crash()
		a.fill()
		name := b.replicaName()
		a.crash()
		b.crash()
		fault{logFile, flipped(secret)}.strike(b)
		b.start()
		c.start()
		time.Sleep(time.Minute)
		b.reports("server b", "raft.db is damaged", "Start any missing servers", "catalog restore")
		if b.replicaName() != name || len(b.movedAside()) > 0 || b.catalog.Ready() == nil {
			t.Errorf("b has given up its replica, or is ready\n%s", n.dump())
		}
		a.start()
		n.votersAre(time.Minute, 3)
		n.isFilled(all...)
	})
}

// P18.
func TestAServerWhoseLogIsLockedReadsFromTheOthersAndKeepsItsReplica(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		b := all[1]
		name := b.replicaName()
		b.end()
		lock, err := bolt.Open(filepath.Join(b.dir(), logFile), 0, nil)
		must(t, err)
		b.start()
		all[0].fill()
		time.Sleep(time.Minute)
		n.reads("r", "t", "x")
		b.reports("raft.db", "Fix this error")

		must(t, lock.Close())
		n.votersAre(2*time.Minute, 3)
		time.Sleep(30 * time.Second) // raft has backed off
		n.isFilled(all...)
		if b.replicaName() != name || len(b.movedAside()) > 0 {
			t.Error("b has given up its replica")
		}
	})
}

// P18.
func TestANewServerGetsAFreshSnapshotFromALeaderWhoseOldFilesAreDamaged(t *testing.T) {
	eachFault(t, map[string]fault{
		"flipped entry":    {logFile, flipped(secret)},
		"zeroed page":      {logFile, zeroed(secret)},
		"no snapshot":      {snapshotDir, nil},
		"empty snapshot":   {snapshotContent, emptied},
		"empty metadata":   {snapshotMeta, emptied},
		"flipped suffrage": {snapshotMeta, flipped(`"Suffrage":0`)},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		leader := all[0]
		leader.fill()
		name := leader.replicaName()
		all[2].crash()
		d.strike(leader)
		all[2] = n.add("new", "")
		all[2].start()
		n.votersAre(time.Minute, 3)
		n.isFilled(all...)
		if leader.replicaName() != name {
			t.Error("the leader has given up its replica")
		}
	})
}

// P18. A follower reads an entry back when it learns of the commit, and raft panics if that fails.
func TestAFollowerSurvivesDamageBeforeItAppliesAnEntry(t *testing.T) {
	eachFault(t, map[string]fault{
		"flipped entry": {logFile, flipped("the last value")},
		"zeroed page":   {logFile, zeroed("the last value")},
		"empty log":     {logFile, emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		all[0].fill()
		name := all[1].replicaName()
		must(t, all[0].set("last", "the last value"))
		time.Sleep(20 * time.Millisecond)
		d.strike(all[1])
		n.until(time.Minute, "a new replica", func() bool { return all[1].replicaName() != name })
		n.votersAre(time.Minute, 3)
		if view, ok := all[1].view(); !ok || string(view.Setting("last")) != "the last value" {
			t.Error("the follower lacks the last value")
		}
	})
}

func TestASingleServerStartsWhenItsOtherFilesCoverTheDamage(t *testing.T) {
	eachFault(t, map[string]fault{
		"flipped entry":  {logFile, flipped(secret)},
		"zeroed page":    {logFile, zeroed(secret)},
		"older snapshot": {"snapshots/snapshots/1-1-*/state.bin", emptied},
		"newer snapshot": {"snapshots/snapshots/*-1?-*/state.bin", emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		a := n.startServers(1)[0]
		a.fill()
		must(t, a.catalog.local.current().raft.Snapshot().Error())
		must(t, a.push("r", "later", "y"))
		a.crash()
		d.strike(a)
		a.start()
		n.votersAre(time.Minute, 1)
		n.isFilled(a)
		n.reads("r", "later", "y")
	})
}

// P18.
func TestARestoreBringsBackEverythingOfASingleServerWithAnIntactLog(t *testing.T) {
	eachFault(t, map[string]fault{
		"no identity":    {identityFile, nil},
		"empty identity": {identityFile, emptied},
		"first snapshot": {snapshotContent, emptied},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		a := n.startServers(1)[0]
		a.expect = 1
		a.fill()
		old := a.catalog.ID()
		a.crash()
		d.strike(a)
		for range 2 {
			a.end()
			a.start()
			time.Sleep(time.Minute)
		}
		a.reports("is damaged", "catalog restore")
		a.restore(RestoreOptions{})
		n.isFilled(a)
		if covers, err := a.catalog.Replaces(t.Context(), old); !covers || len(a.movedAside()) != 2 {
			t.Errorf("Covers = %v, %v, with %v moved aside; want true, and the old files", covers, err, a.movedAside())
		}
	})
}

func TestARestorePrefersAnIntactReplica(t *testing.T) {
	bubble(t, 1, func(_ *testing.T, n *fakeNetwork) {
		all := n.startServers(2)
		all[0].fill()
		all[0].crash()
		fault{logFile, flipped(secret)}.strike(all[0])
		all[0].start()
		time.Sleep(10 * time.Second)
		all[0].restore(RestoreOptions{})
		time.Sleep(10 * time.Second)
		n.votersAre(time.Minute, 2)
		n.isFilled(all...)
	})
}

func TestARestoreDoesNotStartEmptyWhenTheOnlyLogIsLost(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		a.crash()
		fault{logFile, nil}.strike(a)
		a.start()
		time.Sleep(time.Second)
		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrNothingToRestore) {
			t.Errorf("Restore = %v; want ErrNothingToRestore", err)
		}
	})
}

// P18.
func TestAnAgentWithAnEmptyIdentityStarts(t *testing.T) {
	bubble(t, 1, func(_ *testing.T, n *fakeNetwork) {
		a, agent := n.startServers(1)[0], n.addAgent("agent")
		agent.start()
		a.fill()
		agent.crash()
		fault{identityFile, emptied}.strike(agent)
		agent.start()
		n.votersAre(time.Minute, 1)
		n.reads("r", "t", "x")
	})
}

func TestAFollowerRestartsItsReplicaWhenAWriteFailsAfterATruncation(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.startServers(3)
		a := all[0]
		name := a.replicaName()
		n.split([]string{"a"}, []string{"b", "c"})
		_ = a.set("never", "committed")
		n.until(time.Minute, "another leader", func() bool { return all[1].set("k", "v") == nil })
		a.readOnly.Store(true)
		n.heal()
		time.Sleep(30 * time.Second)
		a.readOnly.Store(false)

		all[1].fill()
		time.Sleep(30 * time.Second) // raft has backed off
		n.isFilled(all...)
		if s := a.catalog.Status(); a.replicaName() != name || s.FailureTolerance != 1 {
			t.Errorf("Status = %+v; want three healthy voters with their old names", s)
		}
	})
}
