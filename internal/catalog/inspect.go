package catalog

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/boltcheck"
)

// errDamaged means that a replica file is missing or corrupt.
var errDamaged = errors.New("is damaged")

// classify wraps an error from reading the file at path, and returns nil if err is nil. The result matches errDamaged
// if the file is missing or corrupt, but not for problems such as denied access or a newer file format.
func classify(path string, err error) error {
	if err == nil {
		return nil
	}

	errno, isErrno := errors.AsType[syscall.Errno](err)
	if errno == syscall.ENOENT {
		return fmt.Errorf("%s %w or missing", path, errDamaged)
	}

	isLaterFormat := errors.Is(err, oci.ErrUnsupported) || errors.Is(err, bolterrors.ErrVersionMismatch)
	if isErrno || isLaterFormat || errors.Is(err, bolterrors.ErrTimeout) {
		return fmt.Errorf("read %s: %w", path, err)
	}
	return fmt.Errorf("%s %w (%w)", path, errDamaged, err)
}

// A position identifies a log entry.
type position struct{ term, index uint64 }

// An inspection holds the data that could be read from a stopped replica's files.
type inspection struct {
	dir       string
	snapshots snapshotFiles
	entries   []*raft.Log       // the readable entries after the snapshot
	end       uint64            // the last known log index; at least the snapshot index
	stable    map[string][]byte // the content of stableBucket

	damage     error // non-nil if the files are too damaged to start raft
	badEntries error // first error in any log entry, including entries covered by the snapshot
}

// inspect reads and verifies the replica in dir without changing it. Missing or corrupt files are reported in the
// result. Other failures, such as denied access, are returned as errors.
func inspect(dir string) (*inspection, error) {
	snapshots, err := readSnapshots(dir)
	if err != nil {
		return nil, err
	}

	in := &inspection{dir: dir, snapshots: snapshots, end: snapshots.last.index, stable: map[string][]byte{}}
	path := filepath.Join(dir, logFile)
	in.damage = classify(path, boltcheck.View(path, in.readLog))
	if in.damage != nil && !errors.Is(in.damage, errDamaged) {
		return nil, in.damage
	}

	if in.damage == nil {
		in.damage = in.checkComplete()
	}
	return in, nil
}

// readLog reads as much of the log as possible. Errors in individual entries are recorded in badEntries, because the
// snapshot may make those entries unnecessary. Other damage is returned as an error.
func (in *inspection) readLog(tx *bolt.Tx) error {
	stableErr := boltcheck.Walk(tx.Bucket(stableBucket), func(key, value []byte) error {
		in.stable[string(key)] = bytes.Clone(value)
		return nil
	})

	bucket := tx.Bucket(logBucket)
	var first, previous uint64
	in.badEntries = boltcheck.Walk(bucket, func(key, value []byte) error {
		index := keyIndex(key)
		if _, err := decodeEntry(index, value); err != nil {
			return err
		}
		if previous != 0 && index != previous+1 {
			return fmt.Errorf("%w %d: missing", errBadEntry, previous+1)
		}

		first = cmp.Or(first, index)
		previous = index
		return nil
	})
	if bucket == nil {
		return in.badEntries
	}

	entriesErr := in.readEntries(bucket, max(first, in.end+1))
	return cmp.Or(stableErr, entriesErr, boltcheck.CheckMetaPages(tx.DB()))
}

// maxGap is how many consecutive unreadable entries readEntries skips before giving up. It exceeds the typical log
// length.
const maxGap = 1 << 15

// readEntries reads the log from the given index onward, and returns an error if it cannot determine where the log
// ends. It looks up each key separately, because a cursor cannot skip a damaged page.
func (in *inspection) readEntries(bucket *bolt.Bucket, from uint64) error {
	last, lastErr := lastIndexOf(bucket)
	for index, gap := from, 0; gap < maxGap; index++ {
		if in.badEntries == nil && index > last {
			break
		}

		var entry *raft.Log
		err := boltcheck.Guard(func() (err error) {
			entry, err = decodeEntry(index, bucket.Get(indexKey(index)))
			return err
		})

		gap++
		if err == nil {
			in.entries = append(in.entries, entry)
			gap = 0
		}
		if err == nil || index == last || index == in.applied() {
			in.end = index
		}
	}

	if lastErr == nil && in.end != max(last, in.snapshots.last.index) {
		return errors.New("the last log entry is missing")
	}
	return lastErr
}

// lastIndexOf returns the index of the last log entry. The index comes from the entry's key, which may be corrupt, so
// lastIndexOf returns an error unless the entry passes its checksum or the key directly follows the previous key.
func lastIndexOf(bucket *bolt.Bucket) (last uint64, err error) {
	err = boltcheck.Guard(func() error {
		cursor := bucket.Cursor()
		key, value := cursor.Last()
		last = keyIndex(key)

		_, err := decodeEntry(last, value)
		if key == nil || err == nil {
			return nil
		}

		if previous, _ := cursor.Prev(); keyIndex(previous) == last-1 {
			return nil
		}
		return err
	})
	return last, err
}

// checkComplete returns errDamaged unless the snapshot and the log together contain the replica's full state.
func (in *inspection) checkComplete() error {
	logPath := filepath.Join(in.dir, logFile)
	if in.badEntries != nil && in.skipped() > 0 {
		return classify(logPath, in.badEntries)
	}

	isNew := len(in.entries) == 0 && in.applied() == 0 && in.snapshots.damage == nil
	lacksSnapshot := !in.snapshots.found && !isNew
	if lacksSnapshot || in.skipped() > 0 || in.end < in.snapshots.newestIndex {
		return cmp.Or(in.snapshots.damage, classify(filepath.Join(in.dir, snapshotDir), syscall.ENOENT))
	}

	if in.applied() > in.end {
		return classify(logPath, fmt.Errorf("the log ends before entry %d, which was already applied", in.applied()))
	}
	if len(in.entries) > 0 && keyIndex(in.stable[termKey]) < in.lastTerm() {
		return classify(logPath, errors.New("the stored Raft term is older than the term of the last log entry"))
	}

	return nil
}

func (in *inspection) applied() uint64 { return keyIndex(in.stable[string(appliedKey)]) }

// catalog returns the catalog ID stored in the log file, or "" if there is none.
func (in *inspection) catalog() string { return string(in.stable[string(catalogKey)]) }

// skipped returns how many entries after the snapshot are known to be unreadable.
func (in *inspection) skipped() uint64 {
	return in.end - in.snapshots.last.index - uint64(len(in.entries))
}

// lastTerm returns the term of the last readable entry.
func (in *inspection) lastTerm() uint64 {
	if len(in.entries) == 0 {
		return in.snapshots.last.term
	}
	return in.entries[len(in.entries)-1].Term
}

// content returns the snapshot with all readable entries applied, committed or not.
func (in *inspection) content() state.View {
	in.snapshots.machine.ApplyBatch(in.entries)
	return in.snapshots.machine.View()
}

// dropBadEntries rewrites the log, keeping only the entries after the snapshot. It creates a new file, because bbolt
// cannot delete from a damaged page.
func (in *inspection) dropBadEntries(cfg Config) error {
	path := filepath.Join(in.dir, logFile)
	temporary := path + ".new"
	if err := os.RemoveAll(temporary); err != nil {
		return err
	}

	store, err := openLogStore(temporary, cfg)
	if err != nil {
		return err
	}

	err = store.StoreLogs(in.entries)
	for key, value := range in.stable {
		if err == nil {
			err = store.Set([]byte(key), value)
		}
	}
	if err := errors.Join(err, store.Close()); err != nil {
		return err
	}

	if err := os.Rename(temporary, path); err != nil {
		return err
	}
	return atomicfile.SyncDir(in.dir)
}
