package catalog

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// decodeEntry detects every single-bit error in a log entry, and rejects an entry stored at the wrong index (P18).
func TestDecodeEntryDetectsBitFlips(t *testing.T) {
	raw, err := encodeEntry(&raft.Log{Index: 7, Term: 3, Type: raft.LogConfiguration, Data: []byte(secret)})
	must(t, err)

	for bit := range 8 * len(raw) {
		corrupt := bytes.Clone(raw)
		corrupt[bit/8] ^= 1 << (bit % 8)
		if entry, err := decodeEntry(7, corrupt); err == nil {
			t.Errorf("decodeEntry with bit %d flipped = %+v; want an error", bit, entry)
		}
	}

	if _, err := decodeEntry(6, raw); err == nil {
		t.Error("decodeEntry() with the wrong index succeeded; want an error")
	}
}

// Log entries written by newer releases are readable, even if they have unknown fields (P8).
func TestDecodeEntrySupportsNewerReleases(t *testing.T) {
	if string(logBucket) != "log.2" || string(stableBucket) != "stable.1" {
		t.Error("a bbolt bucket was renamed; want log.2 and stable.1, or older releases will see an empty log")
	}

	known, err := proto.Marshal(&catalogpb.LogEntry{Term: 3, Data: []byte(secret)})
	must(t, err)
	withNewField := append(bytes.Clone(known), 15<<3, 1)
	checksum, err := proto.Marshal(&catalogpb.LogEntry{Checksum: new(entryChecksum(7, withNewField))})
	must(t, err)

	raw := slices.Concat(checksum, withNewField)
	if entry, err := decodeEntry(7, raw); err != nil || string(entry.Data) != secret {
		t.Errorf("decodeEntry(%x) = %+v, %v; want an entry with data %q", raw, entry, err, secret)
	}
}

// A server does not start a replica whose log has an entry without a checksum. It reports the damage and leaves the log
// unchanged.
func TestLogEntryWithoutChecksumIsDamage(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		last := indexKey(a.catalog.local.current().raft.LastIndex())
		a.crash()

		path := filepath.Join(a.dir(), logFile)
		store := openTestLog(t, path)
		must(t, store.update(func(tx *bolt.Tx) error {
			bucket := tx.Bucket(logBucket)
			return bucket.Put(last, bytes.Clone(bucket.Get(last)[checksumFieldSize:]))
		}))
		must(t, store.Close())
		before, err := os.ReadFile(path)
		must(t, err)

		a.start()
		time.Sleep(time.Minute)
		a.checkProblem("raft.db is damaged", "checksum missing", "catalog restore")
		if after, err := os.ReadFile(path); err != nil || !bytes.Equal(after, before) {
			t.Errorf("the server changed or removed %s (read error: %v); want the file unchanged", logFile, err)
		}
	})
}

func TestOSErrorsAreNotTreatedAsCorruption(t *testing.T) {
	for _, errno := range []error{syscall.EACCES, syscall.EMFILE, syscall.ENOMEM, syscall.EROFS, syscall.EIO} {
		if err := classify(logFile, &fs.PathError{Err: errno}); !errors.Is(err, errno) || errors.Is(err, errDamaged) {
			t.Errorf("OS error %v was classified as %v; want the original error without errDamaged", errno, err)
		}
	}
}

func TestInspectDoesNotTreatNewerSnapshotAsCorrupt(t *testing.T) {
	dir := t.TempDir()
	store, err := openSnapshots(dir, slog.New(slog.DiscardHandler))
	must(t, err)

	address, transport := raft.NewInmemTransport("a@node")
	sink, err := store.Create(1, 5, 1, raft.Configuration{Servers: []raft.Server{{ID: "a", Address: address}}}, 1,
		transport)
	must(t, err)
	_, err = sink.Write([]byte("p2pcatl\x02"))
	must(t, errors.Join(err, sink.Close()))

	if _, err := inspect(dir); !errors.Is(err, oci.ErrUnsupported) || errors.Is(err, errDamaged) {
		t.Errorf("inspect() = %v; want oci.ErrUnsupported and not errDamaged", err)
	}
}

// A voter counts toward the quorum only if it is healthy and has applied the leader's entire log in the same term.
func TestQuorumCountsOnlyHealthyUpToDateVoters(t *testing.T) {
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
			t.Errorf("quorumHasApplied() with reply {%v} from server b = %v; want %v", b, got, want)
		}
	}
}

// Restore uses the most up-to-date replica even if it is damaged, and skips the entries that it cannot read.
func TestRestoreSkipsUnreadableEntries(t *testing.T) {
	eachFault(t, map[string]fault{
		"corrupt log entry": {logFile, flipped(secret)},
		"zeroed log page":   {logFile, zeroed(secret)},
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
		d.inject(damaged)
		damaged.start()
		stale.start()
		time.Sleep(10 * time.Second)

		got := stale.mustRestore(RestoreOptions{})
		if got.Skipped < 1 || got.Skipped > 12 || !strings.Contains(got.Damage, logFile) {
			t.Errorf("Restore() = %+v; want log damage reported and 1 to 12 entries (one page) skipped", got)
		}
		if value := got.Content.Setting("rights"); value != nil {
			t.Errorf("setting from the damaged entry = %q after the restore; want nil", value)
		}

		n.waitForVoters(time.Minute, 2)
		n.checkTag("r", "t", "y")
	})
}

func TestJoinCreatesLogBeforeSavingIdentity(t *testing.T) {
	l := &localReplica{cfg: Config{Dir: t.TempDir(), Server: true, NoSync: true}}
	must(t, os.Mkdir(filepath.Join(l.cfg.Dir, logFile), 0o700)) // prevents the log file from being created

	err := l.join(t.Context(), identity{Raft: "a", Catalog: "c"})
	if id, _ := loadIdentity(l.cfg.Dir); err == nil || id.Catalog != "" {
		t.Errorf("joining with an unwritable log returned %v and saved identity %+v; want an error and no catalog ID",
			err, id)
	}
}

// A server does not start a replica whose identity file has no checksum. It reports the damage, and Restore recovers
// all data.
func TestIdentityFileWithoutChecksumIsDamage(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		id := a.catalog.local.identity()
		a.crash()

		id.Checksum = ""
		raw, err := json.Marshal(id)
		must(t, err)
		must(t, os.WriteFile(filepath.Join(a.dir(), identityFile), raw, 0o600))

		a.start()
		time.Sleep(time.Minute)
		a.checkProblem("catalog.json is damaged", "checksum missing", "catalog restore")

		a.mustRestore(RestoreOptions{})
		n.checkFilled(a)
	})
}

// The identity file of a newer release is readable, even if it has unknown keys (P8).
func TestIdentityFileSupportsNewerReleases(t *testing.T) {
	want := identity{Raft: "a", Catalog: "c"}
	want.Checksum = want.checksum()
	path := filepath.Join(t.TempDir(), identityFile)
	raw := fmt.Appendf(nil, `{"raft":"a","catalog":"c","added":1,"checksum":%q}`, want.Checksum)
	must(t, os.WriteFile(path, raw, 0o600))

	if got, err := readIdentity(path); err != nil || got != want {
		t.Errorf("readIdentity(%s) = %+v, %v; want %+v", raw, got, err, want)
	}
}

func TestOpenFailsIfIdentityIsUnreadable(t *testing.T) {
	cfg := Default()
	cfg.Dir = t.TempDir()
	cfg.Node = "a"
	// Unlike file permissions, a symlink loop also makes the file unreadable for root.
	must(t, os.Symlink(identityFile, filepath.Join(cfg.Dir, identityFile)))

	if _, err := Open(cfg, Deps{}, slog.New(slog.DiscardHandler)); !errors.Is(err, syscall.ELOOP) {
		t.Errorf("Open = %v; want %v", err, syscall.ELOOP)
	}
}

func TestRestoreKeepsFilesOnIOError(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		backup := replacedPath(a.dir(), a.catalog.ID())

		a.crash()
		fault{identityFile, nil}.inject(a)
		lock, err := bolt.Open(filepath.Join(a.dir(), logFile), 0, nil)
		must(t, err)

		a.start()
		time.Sleep(10 * time.Second)
		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); !errors.Is(err, ErrUnreadableReplica) {
			t.Errorf("Restore with a locked log = %v; want ErrUnreadableReplica", err)
		}

		must(t, errors.Join(lock.Close(), os.Mkdir(backup, 0o700)))
		time.Sleep(time.Minute)
		if _, err := a.catalog.Restore(t.Context(), RestoreOptions{}); err == nil || len(a.quarantinedFiles()) > 0 {
			t.Errorf("Restore() with an unwritable backup path = %v, quarantined %v; want an error and no files moved",
				err, a.quarantinedFiles())
		}

		must(t, os.Remove(backup))
		a.mustRestore(RestoreOptions{})
		n.checkFilled(a)
	})
}

// A gap in the log is harmless if a snapshot covers it, but a corrupt key on the last entry counts as damage.
func TestInspectDistinguishesLogGapFromCorruption(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		a := n.startServers(1)[0]
		a.fill()
		r := a.catalog.local.current()
		must(t, errors.Join(r.raft.Snapshot().Error(), a.set("last", "value")))
		last := r.raft.LastIndex()
		a.crash()

		store := openTestLog(t, filepath.Join(a.dir(), logFile))
		must(t, errors.Join(store.DeleteRange(5, 5), store.SetUint64(appliedKey, 0), store.Close()))
		if in, err := inspect(a.dir()); err != nil || in.badEntries == nil || in.damage != nil {
			t.Errorf("inspecting a log with a gap returned %+v, %v; want bad entries but no damage reported", in, err)
		}

		const checksumTag = 0x2d // the first byte after a key
		lowerKey := func(content []byte) []byte {
			return bytes.ReplaceAll(content, append(indexKey(last), checksumTag), append(indexKey(3), checksumTag))
		}
		fault{logFile, lowerKey}.inject(a)
		if in, err := inspect(a.dir()); err != nil || in.damage == nil {
			t.Errorf("inspecting a log whose last key is corrupt returned %+v, %v; want damage reported", in, err)
		}
	})
}
