package catalog

import (
	"bytes"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
	"google.golang.org/protobuf/proto"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// P18.
func TestEveryFlippedBitOfALogEntryIsNoticed(t *testing.T) {
	raw, err := encodeEntry(&raft.Log{Index: 7, Term: 3, Type: raft.LogConfiguration, Data: []byte(secret)})
	must(t, err)
	for bit := range 8 * len(raw) {
		wrong := bytes.Clone(raw)
		wrong[bit/8] ^= 1 << (bit % 8)
		if entry, err := decodeEntry(7, wrong); err == nil {
			t.Errorf("decodeEntry with bit %d flipped = %+v; want an error", bit, entry)
		}
	}
	if _, err := decodeEntry(6, raw); err == nil {
		t.Error("decodeEntry under another index = nil; want an error")
	}
}

// P8.
func TestLogEntriesOfOtherReleasesAreReadable(t *testing.T) {
	if string(logBucket) != "log.2" || string(stableBucket) != "stable.1" {
		t.Error("a bucket was renamed, so an older program would see an empty log")
	}
	older, err := proto.Marshal(&catalogpb.LogEntry{Term: 3, Data: []byte(secret)})
	must(t, err)
	withNewField := append(bytes.Clone(older), 15<<3, 1)
	checksum, err := proto.Marshal(&catalogpb.LogEntry{Checksum: new(entryChecksum(7, withNewField))})
	must(t, err)
	for _, raw := range [][]byte{older, append(checksum, withNewField...)} {
		if entry, err := decodeEntry(7, raw); err != nil || string(entry.Data) != secret {
			t.Errorf("decodeEntry(%x) = %+v, %v; want the entry", raw, entry, err)
		}
	}
}

func TestErrorsOfTheEnvironmentAreNoDamage(t *testing.T) {
	for _, errno := range []error{syscall.EACCES, syscall.EMFILE, syscall.ENOMEM, syscall.EROFS, syscall.EIO} {
		if err := classify(logFile, &fs.PathError{Err: errno}); err == nil || errors.Is(err, errDamaged) {
			t.Errorf("classify(%v) = %v; want an error that is no damage", errno, err)
		}
	}
}

func TestASnapshotOfALaterReleaseIsNoDamage(t *testing.T) {
	dir := t.TempDir()
	store, err := openSnapshots(dir, slog.New(slog.DiscardHandler))
	must(t, err)
	address, transport := raft.NewInmemTransport("a@node")
	sink, err := store.Create(1, 5, 1, raft.Configuration{Servers: []raft.Server{{ID: "a", Address: address}}}, 1,
		transport)
	must(t, err)
	_, err = sink.Write([]byte("p2pcatl\x02"))
	must(t, errors.Join(err, sink.Close()))
	if _, err := inspect(dir); err == nil || errors.Is(err, errDamaged) {
		t.Errorf("inspect = %v; want an error that is no damage", err)
	}
}

func TestOnlyAQuorumThatCanWriteAndHasAppliedTheLogCounts(t *testing.T) {
	leader := &catalogpb.HelloReply{Raft: "a", Term: 2, Last: 9, Applied: 9, Servers: []*catalogpb.Server{
		{Node: "a", Raft: "a", Voter: true},
		{Node: "b", Raft: "b", Voter: true},
		{Node: "damaged", Raft: "damaged", Voter: true},
		{Node: "spare", Raft: "spare"},
	}}
	spare := &catalogpb.HelloReply{Raft: "spare", Term: 2, Applied: 9}
	for b, want := range map[*catalogpb.HelloReply]bool{
		{Raft: "b", Term: 2, Applied: 9}:                  true,
		{Raft: "b", Term: 2, Applied: 8}:                  false,
		{Raft: "b", Term: 3, Applied: 9}:                  false,
		{Raft: "new", Term: 2, Applied: 9}:                false,
		{Raft: "b", Term: 2, Applied: 9, Problem: "full"}: false,
		nil: false,
	} {
		replies := map[string]*catalogpb.HelloReply{"a": leader, "b": b, "spare": spare}
		if got := quorumHasApplied(leader, replies); got != want {
			t.Errorf("quorumHasApplied with b = {%v} is %v; want %v", b, got, want)
		}
	}
}

func TestARestoreTakesTheReadableEntriesOfTheNewestReplica(t *testing.T) {
	eachFault(t, map[string]fault{
		"flipped entry": {logFile, flipped(secret)},
		"zeroed page":   {logFile, zeroed(secret)},
	}, func(t *testing.T, n *fakeNetwork, d fault) {
		all := n.startServers(3)
		damaged, stale := all[1], all[2]
		all[0].fill()
		stale.crash()
		for range 10 {
			all[0].mustPush("y")
		}
		all[0].crash()
		damaged.crash()
		d.strike(damaged)
		damaged.start()
		stale.start()
		time.Sleep(10 * time.Second)

		got := stale.restore(RestoreOptions{})
		if got.Skipped < 1 || got.Skipped > 12 || !strings.Contains(got.Damage, logFile) {
			t.Errorf("Restore = %+v; want the damaged log, and at most one page of entries skipped", got)
		}
		if value := got.Content.Setting("rights"); value != nil {
			t.Errorf("the damaged setting = %q; want none", value)
		}
		n.votersAre(time.Minute, 2)
		n.reads("r", "t", "y")
	})
}

func TestTheLogExistsBeforeTheIdentityNamesACatalog(t *testing.T) {
	l := &localReplica{cfg: Config{Dir: t.TempDir(), Server: true, NoSync: true}}
	must(t, os.Mkdir(filepath.Join(l.cfg.Dir, logFile), 0o700)) // so that the log cannot be created
	err := l.join(t.Context(), identity{Raft: "a", Catalog: "c"})
	if id, _ := loadIdentity(l.cfg.Dir); err == nil || id.Catalog != "" {
		t.Errorf("join = %v, and has saved %+v; want an error and no catalog", err, id)
	}
}

func TestAnIdentityWithoutAChecksumNeedsKnownKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), identityFile)
	for text, want := range map[string]bool{`{"raft":"a","catalog":"c"}`: true, `{"raft":"a","catalof":"c"}`: false} {
		must(t, os.WriteFile(path, []byte(text), 0o600))
		if _, err := readIdentity(path); (err == nil) != want {
			t.Errorf("readIdentity(%s) = %v; want success: %v", text, err, want)
		}
	}
}

func TestAnIdentityThatCannotBeOpenedStopsTheNode(t *testing.T) {
	cfg := Default()
	cfg.Dir = t.TempDir()
	cfg.Node = "a"
	must(t, os.Symlink(identityFile, filepath.Join(cfg.Dir, identityFile))) // a loop stops root too
	if _, err := Open(cfg, Parts{}, slog.New(slog.DiscardHandler)); !errors.Is(err, syscall.ELOOP) {
		t.Errorf("Open = %v; want %v", err, syscall.ELOOP)
	}
}

func TestARestoreChangesNothingWhileTheEnvironmentFails(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		backup := replacedPath(a.dir(), a.catalog.ID())
		a.crash()
		fault{identityFile, nil}.strike(a)
		lock, err := bolt.Open(filepath.Join(a.dir(), logFile), 0, nil)
		must(t, err)
		a.start()
		time.Sleep(10 * time.Second)
		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrUnreadableReplica) {
			t.Errorf("Restore with a locked log = %v; want ErrUnreadableReplica", err)
		}

		must(t, errors.Join(lock.Close(), os.Mkdir(backup, 0o700)))
		time.Sleep(time.Minute)
		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); err == nil || len(a.movedAside()) > 0 {
			t.Errorf("Restore that cannot write = %v, and has moved %v; want only an error", err, a.movedAside())
		}
		must(t, os.Remove(backup))
		a.restore(RestoreOptions{})
		n.isFilled(a)
	})
}

func TestAGapBelowTheSnapshotIsDroppedButAWrongLastKeyIsDamage(t *testing.T) {
	bubble(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		r := a.catalog.local.current()
		must(t, errors.Join(r.raft.Snapshot().Error(), a.set("last", "value")))
		last := r.raft.LastIndex()
		a.crash()
		store := smallLog(t, filepath.Join(a.dir(), logFile))
		must(t, errors.Join(store.DeleteRange(5, 5), store.SetUint64(appliedKey, 0), store.Close()))
		if in, err := inspect(a.dir()); err != nil || in.badEntries == nil || in.damage != nil {
			t.Errorf("inspect with a gap = %+v, %v; want only bad entries", in, err)
		}
		const checksumTag = 0x2d // the first byte after a key
		lowerKey := func(content []byte) []byte {
			return bytes.ReplaceAll(content, append(indexKey(last), checksumTag), append(indexKey(3), checksumTag))
		}
		fault{logFile, lowerKey}.strike(a)
		if in, err := inspect(a.dir()); err != nil || in.damage == nil {
			t.Errorf("inspect with a wrong last key = %+v, %v; want damage", in, err)
		}
	})
}
